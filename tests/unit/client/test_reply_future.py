"""The future that an operation returns works with asyncio's functions."""

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from kvbus.client.aio.futures import FutureOperation, ReplyFuture
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.replies import GetReply, Outcome
from kvbus.errors import NoQuorum

FOUND = GetReply([b"v"], b"")
Run = Callable[[Coroutine[object, object, None]], None]


def run_uvloop(work: Coroutine[object, object, None]) -> None:
    pytest.importorskip("uvloop", reason="uvloop is not installed: pip install kvbus[speed]").run(work)


def run_eagerly(work: Coroutine[object, object, None]) -> None:
    with asyncio.Runner() as runner:
        runner.get_loop().set_task_factory(asyncio.eager_task_factory)
        runner.run(work)


@pytest.fixture(params=["asyncio", "uvloop", "eager tasks"])
def run(request: pytest.FixtureRequest) -> Run:
    """Run a coroutine in one of the event loops."""
    runs: dict[str, Run] = {"asyncio": asyncio.run, "uvloop": run_uvloop, "eager tasks": run_eagerly}
    return runs[request.param]


def answered(outcome: Outcome = FOUND, *, at_once: bool = False, after: float = 0.001) -> ReplyFuture[Outcome]:
    """Return an operation's future, which by default completes in a later iteration of the loop."""
    operation = FutureOperation("get", RequestParams("default", 5000, NO_OPTIONS), b"k")
    future: ReplyFuture[Outcome] = ReplyFuture(loop=asyncio.get_running_loop())
    operation.future = future
    if at_once:
        operation.settle(outcome)
    else:
        asyncio.get_running_loop().call_later(after, operation.settle, outcome)
    return future


def test_tasks_and_task_groups_accept_an_operation(run: Run) -> None:
    async def work() -> None:
        for at_once in (False, True):
            assert await asyncio.create_task(answered(at_once=at_once)) == FOUND
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(answered(at_once=at_once)) for _ in range(3)]
            assert [task.result() for task in tasks] == [FOUND] * 3

    run(work())


def test_task_raises_the_error_of_its_operation(run: Run) -> None:
    async def work() -> None:
        for at_once in (False, True):
            with pytest.raises(NoQuorum):
                await asyncio.create_task(answered(NoQuorum("alone"), at_once=at_once))

    run(work())


@pytest.mark.parametrize("turns", [0, 1])
def test_a_cancelled_task_cancels_its_operation(run: Run, turns: int) -> None:
    async def work() -> None:
        future = answered(after=60)
        task = asyncio.create_task(future)
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert future.cancelled()

    run(work())


def test_asyncio_future_functions_accept_an_operation(run: Run) -> None:
    async def work() -> None:
        assert await answered() == FOUND
        assert [*await asyncio.gather(answered(), answered())] == [FOUND] * 2
        assert await asyncio.wait_for(answered(), 5) == FOUND
        assert await asyncio.shield(answered()) == FOUND
        assert [await each for each in asyncio.as_completed([answered(), answered()])] == [FOUND] * 2
        future = answered()
        assert asyncio.ensure_future(future) is future
        done, pending = await asyncio.wait([future, answered(), asyncio.create_task(answered())])
        assert (len(done), pending) == (3, set())
        assert future in done
        results: list[object] = []
        answered(at_once=True).add_done_callback(results.append)
        await asyncio.sleep(0)
        assert len(results) == 1

    run(work())


def test_task_completes_after_its_operation_is_passed_to_wait(run: Run) -> None:
    async def work() -> None:
        future = answered()
        task = asyncio.create_task(future)
        await asyncio.wait([future])
        assert await task == FOUND

    run(work())


def test_ensure_future_accepts_an_operation_that_was_hashed(run: Run) -> None:
    async def work() -> None:
        keys = {answered(): "pear", answered(): "plum"}
        assert [await asyncio.ensure_future(call) for call in keys] == [FOUND] * 2

    run(work())
