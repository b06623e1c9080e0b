"""Checkers for availability, and for the timely rejection of operations that must not succeed."""

from collections.abc import Collection
from math import inf
from typing import Final

from kvbus.testing.history import History, Operation
from kvbus.testing.verdict import Verdict
from kvbus.testing.wording import counted, details_of, quoted, seconds

DEFAULT_SHARE: Final = 0.999
_MAX_DETAILS = 8
_EMPTY_WINDOW = "no operation started in the time window"


def availability(
    history: History,
    *,
    at_least: float = DEFAULT_SHARE,
    since: float = -inf,
    until: float = inf,
    nodes: Collection[str] | None = None,
) -> Verdict:
    """Check that a minimum fraction of the operations was answered with ``ok`` or with a cas conflict.

    Args:
        history: The history to check.
        at_least: The required fraction, from 0 to 1.
        since: Only operations that started at or after this time, in seconds, are checked.
        until: Only operations that started before this time, in seconds, are checked.
        nodes: Only operations that were sent to these nodes are checked. None selects all nodes.

    Returns:
        The verdict. It is undecided if no operation is selected.
    """
    checked = _select(history, since, until, nodes)
    if not checked:
        return Verdict(checker="availability", ok=None, reason=_EMPTY_WINDOW, judged=0)
    unanswered = [each for each in checked if not each.answered]
    share = (len(checked) - len(unanswered)) / len(checked)
    counters = {
        "answered": len(checked) - len(unanswered),
        "failed": sum(each.outcome == "failed" for each in unanswered),
        "unknown": sum(each.outcome == "unknown" for each in unanswered),
        "degraded": sum(each.degraded for each in checked),
        "share": share,
    }
    # Print more digits near 100 %, so that a fraction below 1 is not rounded up to 100 %.
    percent = f"{100 * share:.3f}" if share < 0.99999 else f"{100 * share:.10g}"
    reason = f"{percent} % of {counted(len(checked), 'operation')} answered; {100 * at_least:g} % was required"
    return Verdict(
        checker="availability",
        ok=share >= at_least,
        reason=reason,
        judged=len(checked),
        details=_details(unanswered),
        counters=counters,
    )


def refusal(
    history: History,
    *,
    deadline_s: float,
    since: float = -inf,
    until: float = inf,
    nodes: Collection[str] | None = None,
) -> Verdict:
    """Check that every operation was rejected in time, as required on the minority side of a network partition.

    Both a definite error and an error with an unknown outcome count as a rejection. A missing reply does not.

    Args:
        history: The history to check.
        deadline_s: The maximum time from the start of an operation to its rejection, in seconds.
        since: Only operations that started at or after this time, in seconds, are checked.
        until: Only operations that started before this time, in seconds, are checked.
        nodes: Only operations that were sent to these nodes are checked. None selects all nodes.

    Returns:
        The verdict. It is undecided if no operation is selected.
    """
    checked = _select(history, since, until, nodes)
    if not checked:
        return Verdict(checker="refusal", ok=None, reason=_EMPTY_WINDOW, judged=0)
    answered = [each for each in checked if each.answered]
    late = [each for each in checked if not each.answered and _duration(each) > deadline_s]
    reason = f"all of {counted(len(checked), 'operation')} refused within {seconds(deadline_s)} s"
    if answered or late:
        reason = (
            f"of {counted(len(checked), 'operation')} that should be refused within {seconds(deadline_s)} s, "
            f"{len(answered):,} succeeded and {len(late):,} got no reply in time"
        )
    return Verdict(
        checker="refusal",
        ok=not answered and not late,
        reason=reason,
        judged=len(checked),
        details=_details([*answered, *late]),
        counters={"answered": len(answered), "late": len(late)},
    )


def _select(history: History, since: float, until: float, nodes: Collection[str] | None) -> list[Operation]:
    return [
        each for each in history.operations if since <= each.start < until and (nodes is None or each.node in nodes)
    ]


def _duration(operation: Operation) -> float:
    return inf if operation.end is None else operation.end - operation.start


def _details(operations: list[Operation]) -> tuple[str, ...]:
    lines = (f"key {quoted(each.key)}: {each.describe()}" for each in operations)
    return details_of(lines, len(operations), _MAX_DETAILS)
