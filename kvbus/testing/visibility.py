"""The checker for stale set reads: a read that starts after an add was acknowledged must contain the element.

The property holds if read and write quorums overlap (``pr`` + ``pw`` > N) and elements are never removed. Source:
Dynamo (SOSP 2007), section 4.5.
"""

from kvbus.testing.history import SET_KINDS, History, Operation
from kvbus.testing.verdict import Verdict
from kvbus.testing.wording import details_of

_MAX_DETAILS = 5


def visibility(history: History) -> Verdict:
    """Check that every successful read contains the elements whose adds were acknowledged before it started.

    Args:
        history: The operations for which the property is claimed. The caller must filter out all others.

    Returns:
        The verdict. It is undecided if there is no successful read.
    """
    misses: list[str] = []
    checked = 0
    for key, operations in history.by_key(SET_KINDS).items():
        reads = [each for each in operations if each.op == "read" and each.outcome == "ok"]
        checked += len(reads)
        misses += [f"{key}: {miss}" for miss in _misses(operations, reads)]
    if misses:
        reason = f"{len(misses)} of {checked} reads missed an element whose add had been acknowledged before"
    else:
        reason = f"all {checked} reads contained every element that was acknowledged before they began"
    ok = None if not checked else not misses
    details = details_of(misses, len(misses), _MAX_DETAILS)
    return Verdict(checker="visible", ok=ok, reason=reason, judged=checked, details=details)


def _misses(operations: list[Operation], reads: list[Operation]) -> list[str]:
    """Return one line per stale read. The adds and the reads are each traversed once, in time order."""
    adds = _ended_adds(operations)
    lines: list[str] = []
    acknowledged: dict[str, Operation] = {}
    position = 0
    for read in sorted(reads, key=lambda each: each.start):
        while position < len(adds) and adds[position][0] < read.start:
            acknowledged[adds[position][1].element or ""] = adds[position][1]
            position += 1
        missed = acknowledged.keys() - set(read.found or ())
        if missed:
            element = min(missed)
            lines.append(f"{read.describe()} missed the element of {acknowledged[element].describe()}")
    return lines


def _ended_adds(operations: list[Operation]) -> list[tuple[float, Operation]]:
    ended = [
        (each.end, each) for each in operations if each.op == "add" and each.outcome == "ok" and each.end is not None
    ]
    return sorted(ended, key=lambda pair: pair[0])
