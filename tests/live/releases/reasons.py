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


_REFUSED = "raises InvalidValue"
_ACCEPTED = "(?!raises)"

REASONS = [
    Break(
        r"plain.page\(reverse=True, cursor=plain.page\(limit=2\)",
        _ACCEPTED,
        "raises BadRequest",
        "A cursor fits only its own bounds and direction",
    ),
    Break(
        "model: (plain JSON|secret|outdated|sorted list|clamped number|stripped text|rounded number)",
        _ACCEPTED,
        _REFUSED,
        "A put stores a value only if it reads back equal",
    ),
    Break(r"\w+: client\.\w+_many\(", r'\["raises', "raises", "Batches raise their first error"),
    Break(
        r"bank: collection.page\(\)|unsorted.items\(",
        ".* and warns$",
        _ACCEPTED,
        "A listing that needs an order fails without one",
    ),
    Break(r"kvbus .*\.keyspaces\.\w+\.[rw]$", "number", "str", "The default quorums overlap"),
    Break("guarded transactions.*: order$", "kept", "changed", "Only a write orders a client's operations"),
    Break(
        "burst with retries and a late lost reply.*: outcomes$",
        "all succeed",
        "several fail",
        "Late puts on one key lose their retries",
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
