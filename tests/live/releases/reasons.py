"""The reasons for which a row of the table or of the concurrent programs may differ from an earlier release.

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
    """A difference whose ``text`` is the title of a breaking change in the changelog."""

    def explains(self, row, before, now):
        return super().explains(row, before, now) and self.text in listed_breaks()


_REFUSED = "raises InvalidValue"
_ACCEPTED = "(?!raises)"
_LISTINGS = r"(\w+: collection|plain|numbered)\."

_SINCE_0_8 = [
    Reason(_LISTINGS, "raises TypeError", "", "Version 0.8 refused arguments that 0.7 accepted."),
    Reason(
        r"plain.page\(reverse=True, cursor=|numbered.items\(reverse=True\)",
        "raises BadRequest",
        _ACCEPTED,
        "Version 0.8 refused cursors and reversed listings that 0.7 accepted.",
    ),
    Reason("model: uncompared field,", _REFUSED, _ACCEPTED, "Version 0.8 compared a field that its class does not."),
]
_SINCE_0_7 = [
    Reason("", "raises (AttributeError|NameError)", "", "The call is new."),
    Reason(r"numbered.items\(start", "raises TypeError", "raises BadRequest", "A tuple as a bound is new."),
    Reason(r".*reverse=True\).cursor", "'", "'", "A cursor now names its direction. Both forms are accepted."),
    Reason(r'plain.page\(reverse=True, cursor="wcv', "raises BadRequest", _ACCEPTED, "The cursor is from 0.8."),
    Reason(r'plain.items\(start="(plain/)?c"', r"\[", r"\[", "A string as a bound is a key, as everywhere else."),
    Reason(
        r"unsorted\.|bank: collection.(page|items)",
        _ACCEPTED,
        ".* and warns$",
        "The listing is not sorted although it has a hash tag.",
    ),
    Reason(
        "model: (colliding keys|pattern with flags|untyped time|ambiguous union|subclass|hash),",
        _ACCEPTED,
        _REFUSED,
        "The value came back different.",
    ),
    Reason("model: field without init,", ".*count=0", ".*count=3", "The field was lost."),
    Reason(
        "kvbus scan one: -o json$", ".*kvbus-result", "(?!.*kvbus-result)", "The results of transact need --internal."
    ),
]
_SINCE_BOTH = [
    Reason("model: failing validator,", "raises ZoneInfo", _REFUSED, "One such value stopped a listing or a mirror."),
    Reason(
        "model: itera(tor|ble)",
        f".*ValidatorIterator|{_REFUSED}",
        "(?!raises|.*ValidatorIterator)",
        "An Iterable was refused, or came back as an iterator that could raise.",
    ),
    Reason(r"\(\w+ := .*acquire", "None", "True", "`if lock.acquire():` skipped the work and kept the lock."),
]
_SINCE_0_9 = [
    Reason("guarded transactions.*: order", "changed", "kept", "A transaction overtook an earlier one of its caller."),
    Reason("burst with retries", "several fail", "all succeed", "Puts that fit into their deadline were not repeated."),
    Reason("clients that share permits", "one is starved", "both get", "A backlog with timeouts kept all permits."),
    Reason("cancelled waiters", "none is served", "some are served", "Each cancelled waiter undid its write."),
    Reason("restart of the only owner", "several fail", "all succeed", "The witness kept the lead of Raft groups."),
]
_SINCE_0_10 = [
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
]

REASONS = {
    "2453fcea": _SINCE_0_7 + _SINCE_BOTH + _SINCE_0_10,
    "7a5964f4": _SINCE_0_8 + _SINCE_BOTH + _SINCE_0_10,
    "6380b92f": _SINCE_0_9 + _SINCE_0_10,
    "7fd54223": _SINCE_0_10,
}
"""The reasons by the commit of each release, which are 0.7.0, 0.8.0, 0.9.0 and 0.10.0."""
_SLOWDOWN, _NOISE_SECONDS = 3, 0.1


def _differs(row, old, new):
    """A virtual time differs only if it is several times as long, because each release has its own timing."""
    if row.endswith(": seconds") and new != "missing":
        return float(new) > _SLOWDOWN * float(old) + _NOISE_SECONDS
    return old != new


def unexplained(release, before, now):
    """Return the rows whose results differ from those of ``release`` without a reason. New rows are no difference."""
    results = ((row, result, now.get(row, "missing")) for row, result in before.items())
    return {
        row: f"{old} became {new}"
        for row, old, new in results
        if _differs(row, old, new) and not any(reason.explains(row, old, new) for reason in REASONS[release])
    }
