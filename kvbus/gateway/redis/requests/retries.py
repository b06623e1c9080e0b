"""Retries during a failover, and the error reply for a request that has finally failed."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from kvbus.client.api import failover
from kvbus.client.api.failover import TEMPORARY, Schedule, Step, combined
from kvbus.client.api.procedures import Pause, Procedure
from kvbus.errors import ClientError, QuotaExceeded, TooLarge, Unauthorized, WrongType
from kvbus.gateway.clock import Clock
from kvbus.gateway.redis.replies import RedisError, wrong_type


async def retry_each[Item, T](
    clock: Clock,
    send: Callable[[list[Item], int], Awaitable[Sequence[T | ClientError]]],
    items: Sequence[Item],
    deadline: float,
    *,
    is_repeatable: bool,
) -> list[T | ClientError]:
    """Call ``send`` with the items and a timeout in milliseconds, and again with those that should be retried."""
    schedule = Schedule(clock.monotonic, deadline, is_repeatable=is_repeatable)
    outcomes = list(await send(list(items), schedule.timeout_ms()))
    failed: list[int] = [index for index, outcome in enumerate(outcomes) if isinstance(outcome, ClientError)]
    failed = [index for index in failed if schedule.should_retry(outcomes[index])]
    while failed and (pause := schedule.next_pause([outcomes[index] for index in failed])):
        await asyncio.sleep(pause.seconds)
        retried = await send([items[index] for index in failed], schedule.timeout_ms())
        for index, outcome in zip(failed, retried, strict=True):
            outcomes[index] = combined(outcomes[index], outcome)
        failed = [index for index, each in zip(failed, retried, strict=True) if schedule.should_retry(each)]
    return outcomes


async def retry[T](clock: Clock, send: Callable[[int], Awaitable[T]], deadline: float, *, is_repeatable: bool) -> T:
    """Send a single request until it has a final outcome, and raise its error."""
    result: T = await perform(failover.repeat(send, Schedule(clock.monotonic, deadline, is_repeatable=is_repeatable)))
    return result


async def perform[T](steps: Procedure[T | ClientError, Step[Awaitable[object]]]) -> T:
    """Await the attempts and pauses of a function in :mod:`kvbus.client.api.failover`, and raise its error."""
    outcomes: list[object] | None = None
    while True:
        try:
            step = steps.send(outcomes)
        except StopIteration as end:
            result: T | ClientError = end.value
            break
        if isinstance(step, Pause):
            await asyncio.sleep(step.seconds)
            outcomes = None
            continue
        try:
            outcomes = [await step[0]]
        except ClientError as error:
            outcomes = [error.as_answer()]
    if isinstance(result, ClientError):
        raise result
    return result


def error_reply(error: ClientError, *, is_write: bool) -> RedisError:
    """Convert the error of a request. Only ``UNKNOWN`` leaves open whether something was written."""
    if is_write and not error.definite:
        advice = "repeat it only if applying it twice is harmless"
        return RedisError(f"the write may or may not be applied; {advice} ({error.message})", "UNKNOWN")
    if isinstance(error, TEMPORARY) or not error.definite:
        return RedisError(f"the cluster is unavailable, and nothing was written ({error.message})", "TRYAGAIN")
    if isinstance(error, WrongType):
        return wrong_type()
    if isinstance(error, QuotaExceeded):
        return RedisError(error.message, "OOM")
    if isinstance(error, TooLarge):
        return RedisError(error.message, kind="request_size")
    return RedisError(error.message, "NOPERM" if isinstance(error, Unauthorized) else "ERR")
