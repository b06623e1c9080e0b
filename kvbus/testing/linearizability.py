"""The linearizability checker for registers with put, get, delete and cas.

A history is linearizable if each operation can be assigned an instant between its start and its end, such that
executing the operations in that order produces the recorded results. Each key is checked separately, because a history
is linearizable if and only if the history of every key is linearizable.

Source: M. P. Herlihy and J. M. Wing, "Linearizability" (ACM TOPLAS 12, 1990), theorem 1 for the keys.
"""

from math import inf
from typing import Final, NamedTuple

from kvbus.testing.history import REGISTER_KINDS, History, Operation
from kvbus.testing.register import Entry, entries
from kvbus.testing.verdict import Verdict
from kvbus.testing.wgl import SearchResult, search
from kvbus.testing.windows import Windows, windows
from kvbus.testing.wording import counted, listed, quoted, seconds

DEFAULT_BUDGET: Final = 500_000
"""The maximum number of states that a search visits. Such a search takes up to a minute and up to 200 MB."""

# The minimum budget of each further search that locates a violation. Most of these searches visit no more states than
# the initial search did.
_EXPLAINING_BUDGET = 50_000
_CHECKER = "linearizable"
_LAST_STEPS = 8


def linearizability(history: History, *, budget: int = DEFAULT_BUDGET) -> Verdict:
    """Check that the history of every key is linearizable.

    Args:
        history: The history to check. All keys must be absent when it begins.
        budget: The maximum number of states that one search may visit.

    Returns:
        The verdict. It is undecided if the budget is exhausted or there are no register operations. For a violation, it
            reports the time until which the key's history is linearizable, a legal order up to that time, and the first
            result that contradicts it.
    """
    keys = history.by_key(REGISTER_KINDS)
    checked = sum(map(len, keys.values()))
    counters = {
        "operations": checked,
        "keys": len(keys),
        "unknown": sum(each.outcome == "unknown" for each in history.operations if each.op in REGISTER_KINDS),
        "visited": 0,
    }
    if not checked:
        return Verdict(checker=_CHECKER, ok=None, reason="the history has no register operations", judged=0)
    undecided: list[str] = []
    for key, operations in keys.items():
        result = _check_prefix(operations, inf, budget)
        counters["visited"] += result.visited
        if not result.decided:
            undecided.append(key)
        elif result.order is None:
            reason, details = _explain(key, operations, min(budget, max(_EXPLAINING_BUDGET, result.visited)))
            return Verdict(
                checker=_CHECKER, ok=False, reason=reason, judged=checked, details=details, counters=counters
            )
    if undecided:
        names = listed(undecided)
        fix = "give it a larger budget, or record fewer unknown outcomes per key"
        reason = f"undecided after {budget:,} states for {names}; {fix}"
        return Verdict(checker=_CHECKER, ok=None, reason=reason, judged=checked, counters=counters)
    reason = f"{counted(checked, 'operation')} on {counted(len(keys), 'key')} can be put into a legal order"
    return Verdict(checker=_CHECKER, ok=True, reason=reason, judged=checked, counters=counters)


def _check_prefix(operations: list[Operation], until: float, budget: int) -> SearchResult:
    """Search for a legal order of one key's history up to the time ``until``, in seconds."""
    narrowed = _narrowed(operations, until)
    return SearchResult(None, True, 0) if narrowed is None else search(narrowed, budget)


def _narrowed(operations: list[Operation], until: float) -> Windows | None:
    # A read that returns siblings shows that the store keeps concurrent writes, which a register never does.
    if any(len(each.found or ()) > 1 and each.end is not None and each.end <= until for each in operations):
        return None
    return windows(entries(operations, until))


class _Violation(NamedTuple):
    """The interval in which a history stops being linearizable.

    ``order`` is a legal order of the operations that completed by the time ``since``. The first illegal result arrived
    after ``since`` and no later than ``until``. The interval contains exactly one result, unless several arrived
    simultaneously or the budget was exhausted.
    """

    order: list[Entry]
    since: float
    until: float


def _explain(key: str, operations: list[Operation], budget: int) -> tuple[str, tuple[str, ...]]:
    violation = _locate_violation(operations, budget)
    culprits = [each for each in operations if each.answered and violation.since < (each.end or 0.0) <= violation.until]
    culprits.sort(key=lambda each: each.end or 0.0)
    details = _explain_read(culprits[0], operations)
    if len(culprits) > 1:
        details = [f"one of these: {culprit.describe()}" for culprit in culprits[:_LAST_STEPS]]
    ordered = [entry.operation for entry in violation.order]
    if ordered:
        which = f", the last {_LAST_STEPS} of {len(ordered):,} operations" if len(ordered) > _LAST_STEPS else ""
        details.append(f"a legal order of the earlier operations{which}:")
        details += [f"  {operation.describe()}" for operation in ordered[-_LAST_STEPS:]]
    prefix = f"key {quoted(key)}: " + (
        f"linearizable until {seconds(violation.since)} s" if ordered else "not linearizable"
    )
    if len(culprits) == 1:
        return f"{prefix}; does not fit: {culprits[0].describe()}", tuple(details)
    late = f"but no longer at {seconds(violation.until)} s" if ordered else f"at {seconds(violation.until)} s"
    return f"{prefix}, {late}; one of {len(culprits):,} answers does not fit", tuple(details)


def _locate_violation(operations: list[Operation], budget: int) -> _Violation:
    """Find the first result that makes the history non-linearizable.

    Every prefix of a linearizable history is linearizable, so a binary search finds that result.
    """
    ends = sorted({each.end for each in operations if each.answered and each.end is not None})
    good, bad = 0, len(ends)
    while bad - good > 1:
        middle = (good + bad) // 2
        if _narrowed(operations, ends[middle - 1]) is None:
            bad = middle
        else:
            good = middle
    # The loop above used only the quick test in windows.py, which misses some violations. The loop below uses the full
    # search to look for an earlier violation. One search usually confirms that there is none.
    order: list[Entry] = []
    good, unsure, middle = 0, bad, bad - 1
    while unsure - good > 1:
        result = _check_prefix(operations, ends[middle - 1], budget)
        if result.order is not None:
            good, order = middle, result.order
        else:
            unsure = middle
            bad = middle if result.decided else bad
        middle = (good + unsure) // 2
    return _Violation(order, ends[good - 1] if good else -inf, ends[bad - 1])


def _explain_read(culprit: Operation, operations: list[Operation]) -> list[str]:
    """Describe the other operations that are relevant to the value that the read ``culprit`` returned."""
    if culprit.op != "get" or culprit.found is None:
        return []
    if len(culprit.found) > 1:
        return ["a register has one value; siblings belong to the set model"]
    if not culprit.found:
        deletes = [each for each in operations if each.op in ("delete", "cas") and each.value is None]
        return [] if deletes else ["no operation deleted the key"]
    writers = [each for each in operations if each.op in ("put", "cas") and each.value == culprit.found[0]]
    return [f"written by {each.describe()}" for each in writers[:_LAST_STEPS]] or ["no operation wrote this value"]
