"""Retries during a failover, and the error reply for a request that has finally failed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from kvbus.client.failures import Unreachable
from kvbus.client.overload import is_sustained
from kvbus.errors import ClientError, NoQuorum, Overloaded, ShuttingDown, StaleEpoch, TooLarge, Unauthorized, WrongType
from kvbus.gateway.clock import Clock
from kvbus.gateway.redis.replies import RedisError, wrong_type

T = TypeVar("T")
Item = TypeVar("Item")

SHORTEST_ATTEMPT_SECONDS = 0.1
_FIRST_ATTEMPT_SECONDS = 1.0
# Only requests with equal timeouts can share a frame.
_TIMEOUT_STEP_MS = 50
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.02, 0.1
_TEMPORARY = (NoQuorum, Overloaded, ShuttingDown, StaleEpoch, Unreachable)


async def retry_each(
    clock: Clock,
    send: Callable[[list[Item], int], Awaitable[Sequence[T | ClientError]]],
    items: Sequence[Item],
    deadline: float,
    *,
    is_repeatable: bool,
) -> list[T | ClientError]:
    """Call ``send`` with the items and a timeout in milliseconds, and again with those that failed temporarily.

    After an unknown outcome, an item is sent again only if ``is_repeatable``. Only a success can then replace that
    outcome, because a later rejection says nothing about the earlier attempt.
    """
    started_at = clock.monotonic()
    outcomes = list(await send(list(items), _timeout_ms(started_at, started_at, deadline, is_repeatable)))
    failed: list[int] = [index for index, outcome in enumerate(outcomes) if isinstance(outcome, ClientError)]
    failed = [index for index in failed if _should_retry(outcomes[index], is_repeatable)]
    pause = _FIRST_PAUSE_SECONDS
    while failed and clock.monotonic() + pause + SHORTEST_ATTEMPT_SECONDS < deadline:
        if all(is_sustained(outcomes[index]) for index in failed):
            # The client has already retried as often as an overloaded cluster can bear.
            break
        await asyncio.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
        timeout_ms = _timeout_ms(started_at, clock.monotonic(), deadline, is_repeatable)
        retried = await send([items[index] for index in failed], timeout_ms)
        for index, outcome in zip(failed, retried, strict=True):
            earlier = outcomes[index]
            if not isinstance(outcome, ClientError) or (isinstance(earlier, ClientError) and earlier.definite):
                outcomes[index] = outcome
        failed = [index for index, each in zip(failed, retried, strict=True) if _should_retry(each, is_repeatable)]
    return outcomes


async def retry(clock: Clock, send: Callable[[int], Awaitable[T]], deadline: float, *, is_repeatable: bool) -> T:
    """Send a single request by the rules of :func:`retry_each`, and raise its error."""

    async def attempt(_: list[None], timeout_ms: int) -> list[T | ClientError]:
        try:
            return [await send(timeout_ms)]
        except ClientError as error:
            return [error.as_answer()]

    (outcome,) = await retry_each(clock, attempt, [None], deadline, is_repeatable=is_repeatable)
    if isinstance(outcome, ClientError):
        raise outcome
    return outcome


def error_reply(error: ClientError, *, is_write: bool) -> RedisError:
    """Convert the error of a request. Only ``UNKNOWN`` leaves open whether something was written."""
    if is_write and not error.definite:
        advice = "repeat it only if applying it twice is harmless"
        return RedisError(f"the write may or may not be applied; {advice} ({error.message})", "UNKNOWN")
    if isinstance(error, _TEMPORARY) or not error.definite:
        return RedisError(f"the cluster is unavailable, and nothing was written ({error.message})", "TRYAGAIN")
    if isinstance(error, WrongType):
        return wrong_type()
    if isinstance(error, TooLarge):
        return RedisError(error.message, kind="request_size")
    return RedisError(error.message, "NOPERM" if isinstance(error, Unauthorized) else "ERR")


def _should_retry(outcome: object, is_repeatable: bool) -> bool:
    return isinstance(outcome, ClientError) and (isinstance(outcome, _TEMPORARY) if outcome.definite else is_repeatable)


def _timeout_ms(started_at: float, now: float, deadline: float, is_repeatable: bool) -> int:
    """Return the timeout of one attempt of a request that was first sent at ``started_at``.

    A repeatable request leaves time to try again if a node does not respond. Each attempt may take as long as all
    earlier ones together, because a cluster that is merely slow would never answer within a fixed timeout.
    """
    seconds = min(deadline - now, max(_FIRST_ATTEMPT_SECONDS, now - started_at)) if is_repeatable else deadline - now
    return max(1, int(seconds * 1000) // _TIMEOUT_STEP_MS) * _TIMEOUT_STEP_MS
