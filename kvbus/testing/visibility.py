"""The checker for stale set reads: a read that starts after an add was acknowledged must contain the element.

The property holds if read and write quorums overlap (``pr`` + ``pw`` > N) and elements are never removed. Source:
Dynamo (SOSP 2007), section 4.5.
"""

from __future__ import annotations

from kvbus.testing.history import SET_KINDS, History, Operation
from kvbus.testing.verdict import Verdict
from kvbus.testing.wording import details_of

_SHOWN = 5


def visibility(history: History) -> Verdict:
    """Check that every successful read contains the elements whose adds were acknowledged before it started.

    Args:
        history: The operations for which the property is claimed. The caller must filter out all others.

    Returns:
        The verdict. It is undecided if there is no successful read.
    """
    misses: list[str] = []
    judged = 0
    for key, operations in history.by_key(SET_KINDS).items():
        reads = [each for each in operations if each.op == "read" and each.outcome == "ok"]
        judged += len(reads)
        misses += [f"{key}: {miss}" for miss in _misses(operations, reads)]
    if misses:
        reason = f"{len(misses)} of {judged} reads missed an element whose add had been acknowledged before"
    else:
        reason = f"all {judged} reads contained every element that was acknowledged before they began"
    ok = None if not judged else not misses
    details = details_of(misses, len(misses), _SHOWN)
    return Verdict(checker="visible", ok=ok, reason=reason, judged=judged, details=details)


def _misses(operations: list[Operation], reads: list[Operation]) -> list[str]:
    """Return one line per stale read. The adds and the reads are each traversed once, in time order."""
    adds = _ended_adds(operations)
    lines: list[str] = []
    known: dict[str, Operation] = {}
    place = 0
    for read in sorted(reads, key=lambda each: each.start):
        while place < len(adds) and adds[place][0] < read.start:
            known[adds[place][1].element or ""] = adds[place][1]
            place += 1
        missed = known.keys() - set(read.found or ())
        if missed:
            element = min(missed)
            lines.append(f"{read.describe()} missed the element of {known[element].describe()}")
    return lines


def _ended_adds(operations: list[Operation]) -> list[tuple[float, Operation]]:
    ended = [
        (each.end, each) for each in operations if each.op == "add" and each.outcome == "ok" and each.end is not None
    ]
    return sorted(ended, key=lambda pair: pair[0])
