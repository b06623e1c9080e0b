"""The requests that ``modify`` issues in AP and CP keyspaces, tested without sockets and with a fake clock."""

import heapq
from collections.abc import Callable
from itertools import chain, count, repeat
from random import Random
from typing import Any

import pytest

from kvbus.client.api import procedures
from kvbus.client.api.modify import Merge, Modification
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.failures import Unreachable
from kvbus.client.machine.timeouts import queue_timeout
from kvbus.client.replies import ExpiringGet, GetReply, PutReply, RevisedGet, RevisedPut
from kvbus.errors import ClientError, Conflict, NoQuorum, TooManySiblings, Unsupported

OWN = RequestParams("default", 5000, NO_OPTIONS)


def read(values: list[bytes], rev: int | None) -> GetReply:
    """Return a get reply, which has a revision in a CP keyspace and a context otherwise."""
    if rev is None:
        reply = ExpiringGet(values, b"ctx")
    else:
        reply = RevisedGet(values, None)
        reply.revision = rev
    reply.lives = []
    return reply


def written(rev: int | None) -> PutReply:
    if rev is None:
        return PutReply(b"ctx")
    reply = RevisedPut(None)
    reply.revision = rev
    return reply


def modify(merge: Merge = b"+".join, **options: Any) -> Modification:
    return Modification(OWN, "k", merge, options, lambda: 0.5)


def after_read(change: Modification, rev: int | None, now: float = 0.0, took: float = 0.01) -> Operation:
    """Answer the first read and return the write that follows."""
    change.request(Operation, now)
    change.on_outcome(read([b"a"], rev), now + took)
    return change.request(Operation, now + took)


@pytest.mark.parametrize("rev", [None, 7])
def test_both_modes_take_the_same_options(rev: int | None) -> None:
    change = modify(ttl_ms=500, receipt=True, w=2, keyspace="shop", deadline_ms=900, cl="all")
    first = change.request(Operation, 0.0)
    assert (first.kind, first.params) == ("get", RequestParams("shop", 900, (("cl", "all"),)))
    change.on_outcome(read([b"a", b"b"], rev), 0.001)
    write = change.request(Operation, 0.001)
    asked = {"cl": "all", "receipt": True, "ttl_ms": 500, "w": 2}
    assert (write.params.keyspace, write.params.deadline_ms, write.value) == ("shop", 900, b"a+b")
    if rev is None:
        assert (write.kind, write.ctx, dict(write.params.options)) == ("put", b"ctx", asked)
    else:
        # A CP keyspace rejects quorum options, because it always writes to a majority.
        del asked["w"]
        assert (write.kind, write.ctx, dict(write.params.options)) == ("cas", None, {**asked, "rev": 7})
    change.on_outcome(written(rev), 0.002)
    assert change.reply == written(rev)


def test_unknown_option_is_named_in_the_error() -> None:
    with pytest.raises(TypeError, match=r"modify\(\) takes no option 'no_such_option'"):
        modify(no_such_option=1)


@pytest.mark.parametrize("rev", [None, 7])
def test_a_merge_function_without_return_writes_nothing(rev: int | None) -> None:
    def forgets(values: list[bytes]) -> Any:
        values.append(b"c")

    change = modify(forgets)
    change.request(Operation, 0.0)
    with pytest.raises(TypeError, match="the result of merge must be bytes or str, not NoneType"):
        change.on_outcome(read([b"a"], rev), 0.0)


@pytest.mark.parametrize("error", [Conflict("of another call"), TooManySiblings("too"), KeyError("k")])
def test_merge_function_error_propagates_unchanged(error: Exception) -> None:
    def fails(_: list[bytes]) -> bytes:
        raise error

    change = modify(fails)
    change.request(Operation, 0.0)
    with pytest.raises(type(error)) as raised:
        change.on_outcome(read([b"a"], 7), 0.0)
    assert raised.value is error


@pytest.mark.parametrize(("refusal", "rev"), [(Conflict("late", details={"rev": 8}), 7), (TooManySiblings("9"), None)])
def test_conflict_causes_a_new_read_after_a_backoff(refusal: ClientError, rev: int | None) -> None:
    change = modify()
    after_read(change, rev)
    change.on_outcome(refusal, 0.02)
    assert 0 < change.pause < 5
    assert change.request(Operation, 1.0).kind == "get"


def test_all_attempts_share_one_deadline() -> None:
    change, now = modify(deadline_ms=1000), 0.0
    left_ms: list[int] = []

    def be_late_for_ever() -> None:
        nonlocal now
        while True:
            left_ms.append(after_read(change, 7, now, took=0.05).params.deadline_ms)
            now += 0.1
            change.on_outcome(Conflict("late", details={"rev": 8}), now)
            now += change.pause

    with pytest.raises(Conflict, match="give it a longer deadline_ms") as raised:
        be_late_for_ever()
    assert 0.8 <= now <= 1.0
    assert left_ms == sorted(left_ms, reverse=True)
    assert len(left_ms) > 2
    assert left_ms[-1] < 300
    assert (raised.value.definite, raised.value.details["rev"]) == (True, 8)


def test_result_of_a_slow_merge_function_is_still_written() -> None:
    change = modify()
    change.request(Operation, 0.0)
    change.on_outcome(read([b"a"], 7), 0.001)
    assert change.request(Operation, 60.0).params.deadline_ms == 5000
    change.on_outcome(written(8), 60.001)
    assert change.reply


@pytest.mark.parametrize("merge_seconds", [0.05, 0.3, 0.45, 2.0])
def test_slow_merge_function_is_retried_until_the_deadline(merge_seconds: float) -> None:
    change, now = modify(deadline_ms=1000), 0.0
    for _ in range(1000):
        now += change.pause
        change.request(Operation, now)
        change.on_outcome(read([b"a"], 7), now + 0.001)
        now += 0.001 + merge_seconds
        change.request(Operation, now)
        now += 0.001
        try:
            change.on_outcome(Conflict("stale"), now)
        except Conflict:
            break
    # The last attempt has started before the deadline, and its merge function is not interrupted.
    assert 0.99 <= now <= 1.002 + merge_seconds


def test_nothing_is_written_once_the_deadline_has_passed() -> None:
    change = modify(deadline_ms=100)
    change.request(Operation, 0.0)
    with pytest.raises(Unreachable, match="nothing was written"):
        change.on_outcome(read([b"a"], 7), 0.11)


def test_queueing_time_counts_towards_the_deadline() -> None:
    change = modify(deadline_ms=1000)
    change.begin(0.6)
    assert change.request(Operation, 9.0).params.deadline_ms == 400


@pytest.mark.parametrize(("call", "argument"), [(procedures.modify, bytes), (procedures.touch, 1000)])
def test_queue_timeout_is_a_definite_conflict_with_advice(call, argument) -> None:
    caller = procedures.Caller(Operation, OWN, None, float, float)
    steps = call(caller, b"k", argument, {"deadline_ms": 1000})
    assert 800 <= next(steps).params.deadline_ms < 1000
    with pytest.raises(Conflict, match="nothing was written; give it a longer deadline_ms") as raised:
        steps.send(queue_timeout())
    assert raised.value.definite


@pytest.mark.parametrize(
    ("call", "argument"), [(procedures.modify, bytes), (procedures.pop, None), (procedures.touch, 1)]
)
@pytest.mark.parametrize("waited", [0.999, 1.0, 5.0])
def test_call_that_resumes_after_its_deadline_sends_nothing(call, argument, waited):
    caller = procedures.Caller(Operation, OWN, None, chain([0.0], repeat(waited)).__next__, float)
    steps = call(caller, b"k", argument, {"deadline_ms": 1000})
    next(steps)
    if waited < 1:
        assert steps.send(True)[0].params.deadline_ms > 0
    else:
        with pytest.raises(Conflict, match="nothing was written"):
            steps.send(True)


def test_unsupported_option_error_mentions_modify() -> None:
    change = modify(receipt=True)
    after_read(change, 7)
    change.on_outcome(Unsupported("cas has no receipt in keyspaces of mode cp; send it without"), 0.02)
    # A second read shows that the keyspace has not been switched to another mode.
    assert change.request(Operation, 0.02).kind == "get"
    with pytest.raises(Unsupported, match="in modify, cas has no receipt"):
        change.on_outcome(read([b"a"], 8), 0.03)


def test_other_errors_are_not_retried() -> None:
    change = modify()
    after_read(change, 7)
    with pytest.raises(NoQuorum):
        change.on_outcome(NoQuorum("alone"), 0.0)


class Contest:
    """Concurrent writers of one CP key in virtual time. Each starts its next change when the last one completes."""

    def __init__(self, writers: int, changes: int, seed: int) -> None:
        self._random = Random(seed)
        self._acts: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self.now = 0.0
        self.value = self.late = 0
        for _ in range(writers):
            self._begin(changes)

    def run(self) -> None:
        while self._acts:
            self.now, _, act = heapq.heappop(self._acts)
            act()

    def _after(self, seconds: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._acts, (self.now + seconds, next(self._numbers), act))

    def _begin(self, changes: int) -> None:
        if changes:
            self._ask(Modification(OWN, b"k", lambda found: found[0], {}, self._random.random), changes)

    def _ask(self, change: Modification, changes: int) -> None:
        operation = change.request(Operation, self.now)
        slow = 0.7 + 0.6 * self._random.random()
        self._after(
            (0.015 if operation.kind == "get" else 0.045) * slow, lambda: self._answer(change, operation, changes)
        )

    def _answer(self, change: Modification, operation: Operation, changes: int) -> None:
        if operation.kind == "get":
            change.on_outcome(read([b"%d" % self.value], self.value), self.now)
        elif dict(operation.params.options)["rev"] == self.value:
            self.value += 1
            self._begin(changes - 1)
            return
        else:
            try:
                change.on_outcome(Conflict("late"), self.now)
            except Conflict:
                self.late += 1
                return
        self._after(change.pause, lambda: self._ask(change, changes))


@pytest.mark.parametrize("seed", range(4))
def test_all_24_writers_of_one_key_succeed(seed: int) -> None:
    contest = Contest(writers=24, changes=20, seed=seed)
    contest.run()
    assert (contest.value, contest.late) == (480, 0)
