"""The checker for monotonic revisions.

It runs in O(n log n), so it gives a result even for a history that is too large for the linearizability search.
"""

from typing import NamedTuple

from kvbus.testing.history import REGISTER_KINDS, History, Operation
from kvbus.testing.verdict import Verdict
from kvbus.testing.wording import counted, quoted

_CHECKER = "revisions grow"


class _Observation(NamedTuple):
    """An operation that returned a revision, and whether it wrote that revision or only observed it."""

    operation: Operation
    rev: int
    end: float
    wrote: bool


def growing_revisions(history: History) -> Verdict:
    """Check that the revisions of each key increase in real-time order.

    If operation A ended before operation B started, B's revision must be at least A's. It must be greater if B is a
    write. No two writes of a key may have the same revision.

    Args:
        history: The history to check. Operations with revision 0 (an absent key) or without a revision are skipped.

    Returns:
        The verdict. It is undecided if no operation has a revision.
    """
    keys = {key: _observations(operations) for key, operations in history.by_key(REGISTER_KINDS).items()}
    checked = sum(map(len, keys.values()))
    if not checked:
        return Verdict(checker=_CHECKER, ok=None, reason="no operation carries a revision", judged=0)
    for key, observations in keys.items():
        violation = _find_violation(observations)
        if violation is not None:
            problem, first, second = violation
            return Verdict(
                checker=_CHECKER,
                ok=False,
                reason=f"key {quoted(key)}: {problem}: {first.describe()}; then {second.describe()}",
                judged=checked,
            )
    return Verdict(checker=_CHECKER, ok=True, reason=f"{counted(checked, 'revision')} in order", judged=checked)


def _observations(operations: list[Operation]) -> list[_Observation]:
    return [
        _Observation(each, each.rev, each.end, wrote=each.outcome == "ok" and each.op != "get")
        for each in operations
        if each.answered and each.rev and each.end is not None
    ]


def _find_violation(observations: list[_Observation]) -> tuple[str, Operation, Operation] | None:
    """Return a description of the first violation and the two operations involved, or None."""
    by_end = sorted(observations, key=lambda each: each.end)
    writers: dict[int, Operation] = {}
    latest: _Observation | None = None
    ended = 0
    for each in sorted(observations, key=lambda each: each.operation.start):
        while by_end[ended].end < each.operation.start:
            if latest is None or by_end[ended].rev > latest.rev:
                latest = by_end[ended]
            ended += 1
        if latest is not None and each.rev < latest.rev:
            return f"revision {each.rev} after {latest.rev}", latest.operation, each.operation
        if latest is not None and each.wrote and each.rev == latest.rev:
            return f"revision {each.rev} was written although it already existed", latest.operation, each.operation
        if each.wrote and each.rev in writers:
            return f"revision {each.rev} was written twice", writers[each.rev], each.operation
        if each.wrote:
            writers[each.rev] = each.operation
    return None
