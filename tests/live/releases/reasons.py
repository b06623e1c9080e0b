"""The reasons for which a row of the table or of the concurrent programs may differ from the previous release.

A wrong result may be corrected, and a refused call may begin to work. Any other difference needs a ``Break``.
"""

import re
from typing import NamedTuple

from tests.tidy.changelog import listed_breaks


class Reason(NamedTuple):
    """The first three fields are patterns for the start of a row, of its earlier result and of its current result."""

    row: str
    before: str
    now: str
    text: str

    def explains(self, row, before, now):
        return all(map(re.match, self[:3], (row, before, now)))


class Break(Reason):
    """A difference whose ``text`` is the title of a listed breaking change."""

    def explains(self, row, before, now):
        return super().explains(row, before, now) and self.text in listed_breaks()


REASONS = [
    Break(
        r"bank: collection\.(items|keys)\(limit=1\)",
        r"\[",
        "raises BadRequest",
        "A page of one hash tag needs a placement that sorts",
    ),
]

_SLOWDOWN, _NOISE_SECONDS = 3, 0.1


def _differs(row, old, new):
    """A virtual time differs only if it is several times as long, because each release has its own timing."""
    if row.endswith(": seconds") and new != "missing":
        return float(new) > _SLOWDOWN * float(old) + _NOISE_SECONDS
    return old != new


def unexplained(before, now):
    """Return the rows whose results differ from those of ``release`` without a reason. New rows are no difference."""
    results = ((row, result, now.get(row, "missing")) for row, result in before.items())
    return {
        row: f"{old} became {new}"
        for row, old, new in results
        if _differs(row, old, new) and not any(reason.explains(row, old, new) for reason in REASONS)
    }
