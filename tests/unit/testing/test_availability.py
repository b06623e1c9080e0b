"""The checkers for the fraction of answered operations, and for timely rejection on the minority side."""

import pytest

from kvbus.testing import History, Operation, Outcome, availability, refusal


def operation(
    start: float, outcome: Outcome, *, lasts: float | None = 0.5, node: str = "n1", error: str = ""
) -> Operation:
    """Return a delete that starts at ``start`` and has this outcome after ``lasts`` seconds."""
    end = None if lasts is None else start + lasts
    return Operation(
        client=1, op="delete", key="k", start=start, end=end, outcome=outcome, node=node, error=error or None
    )


def answered(count: int, of: int) -> History:
    return History(tuple(operation(n, "ok" if n < count else "unknown") for n in range(of)))


@pytest.mark.parametrize(("count", "ok"), [(1000, True), (999, True), (998, False), (0, False)])
def test_999_of_1000_must_be_answered(count: int, ok: bool) -> None:
    assert availability(answered(count, of=1000)).ok is ok


def test_share_below_100_percent_is_not_rounded_up() -> None:
    assert availability(answered(1_000, of=1_000)).reason.startswith("100 % of 1,000 operations answered")
    assert availability(answered(199_999, of=200_000)).reason.startswith("99.9995 % of 200,000 operations answered")


def test_required_share_is_configurable() -> None:
    assert availability(answered(1, of=2), at_least=0.5).ok is True
    assert availability(answered(1, of=2), at_least=0.51).ok is False


def test_conflict_counts_as_an_answer_and_not_a_rejection() -> None:
    conflict = Operation(client=1, op="cas", key="k", start=0, end=1, outcome="failed", expected=1, error="conflict")
    assert availability(History((conflict,))).ok is True
    assert refusal(History((conflict,)), deadline_s=5).ok is False


def test_only_the_given_window_and_nodes_are_checked() -> None:
    history = History(
        (
            operation(1, "unknown"),
            operation(2, "ok"),
            operation(3, "ok", node="n2"),
            operation(3.5, "failed", node="n3"),
            operation(4, "unknown"),
        )
    )
    assert availability(history).ok is False
    assert availability(history, since=2, until=4, nodes=("n1", "n2")).ok is True
    assert availability(history, since=2, until=4).ok is False
    assert refusal(history, deadline_s=1, since=3, nodes=("n1", "n3")).ok is True
    assert refusal(history, deadline_s=1, since=2, nodes=("n1", "n3")).ok is False


def test_timely_failures_and_timeouts_count_as_rejections() -> None:
    history = History((operation(0, "failed", error="no_quorum"), operation(1, "unknown", error="timeout")))
    verdict = refusal(history, deadline_s=0.5)
    assert verdict.ok is True
    assert verdict.reason == "all of 2 operations refused within 0.5 s"


def test_missing_and_late_replies_are_not_rejections() -> None:
    history = History((operation(0, "failed"), operation(1, "unknown", lasts=None), operation(2, "failed", lasts=3)))
    verdict = refusal(history, deadline_s=1)
    assert verdict.ok is False
    assert verdict.counters == {"answered": 0, "late": 2}
    assert len(verdict.details) == 2


def test_one_success_fails_the_rejection_check_and_is_reported() -> None:
    verdict = refusal(History((operation(0, "failed"), operation(1, "ok"))), deadline_s=1)
    assert verdict.reason == "of 2 operations that should be refused within 1 s, 1 succeeded and 0 got no reply in time"
    assert verdict.details == ('key "k": client 1 delete at n1: ok, 1 to 1.5 s',)


def test_empty_window_is_undecided() -> None:
    history = answered(10, of=10)
    for verdict in (availability(history, since=50), refusal(history, deadline_s=1, nodes=("n9",))):
        assert (verdict.ok, verdict.judged) == (None, 0)


def test_unanswered_operations_are_counted_and_the_list_is_truncated() -> None:
    verdict = availability(answered(0, of=20))
    assert verdict.counters["unknown"] == 20
    assert verdict.details[-1] == "and 12 more"
