"""Fairness between gateways that change the same key.

With optimistic retries alone, the gateway with the shortest cycle wins every conflict and never learns of the others.
A gateway that keeps losing therefore reserves a *turn*, which is a few consecutive time slots of the key. A gateway
that writes a key often checks the current slot before it commits, and yields if another gateway has reserved it.

The scheduler does not know the undeclared keys of scripts, so jobs can also conflict within one gateway. The losers on
a key therefore form a line, and only the first one retries.

A turn ends by itself, so a dead gateway blocks nobody. Turns are only advice, because every commit still checks its
revisions. A wrong clock or a gateway that ignores turns can cost fairness, but not atomicity.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import compress
from math import ceil

from kvbus.client.aio.client import AsyncClient
from kvbus.errors import ClientError, Conflict
from kvbus.gateway.clock import Clock

_SLOT_SECONDS = 0.05
"""All gateways must agree on this length, because a slot's number is the Unix time divided by it."""
_MAX_TURN_SLOTS = 16
_MAX_KEYS = 4
"""One cycle checks or reserves at most this many of its keys."""
_COMMITS_PER_CHECK = 8
"""A key without recent contention is checked once in this many commits, so that a rarely written key costs nothing."""
_MEMORY_SECONDS = 2.0
_REQUEST_MS = 500
_UNUSED_KEY = b"kvbus-gateway-turn"
_IMPOSSIBLE_REVISION = 1 << 52


@dataclass(slots=True)
class Losses:
    """The cycles that one group of jobs has lost since the monotonic time ``since``, and the turns that it has had."""

    since: float
    cycles: int = 0
    turns: int = 0
    line: asyncio.Lock | None = None
    """The line in which the jobs are first."""

    def close(self) -> None:
        if self.line is not None:
            self.line.release()
            self.line = None


@dataclass(slots=True)
class _HotKey:
    contended_until: float = 0.0
    checked_slot: int = 0
    is_taken: bool = False
    """Whether another gateway has reserved ``checked_slot``."""
    turn: range = range(0)
    line: asyncio.Lock = field(default_factory=asyncio.Lock)


class Turns:
    """The turns of one gateway on the keys of a CP keyspace."""

    def __init__(self, client: AsyncClient, keyspace: str, clock: Clock) -> None:
        self._clock = clock
        self._client = client
        self._keyspace = keyspace
        self._commits = Counter[bytes]()
        self._hot: dict[bytes, _HotKey] = {}
        self._forget_at = 0.0

    async def taken(self, keys: Sequence[bytes], losses: Losses) -> list[bytes]:
        """Count a commit that is about to write ``keys``, and return those on which others have their turn."""
        if (now := self._clock.monotonic()) >= self._forget_at:
            self._forget_at = now + _MEMORY_SECONDS
            self._commits.clear()
            self._hot = {key: hot for key, hot in self._hot.items() if now < hot.contended_until or hot.line.locked()}
        self._commits.update(keys)
        due = sorted(key for key in keys if key in self._hot and now < self._hot[key].contended_until)
        if losses.line is None and (queued := [key for key in due if self._hot[key].line.locked()]):
            return queued
        due += sorted(key for key in keys if self._commits[key] % _COMMITS_PER_CHECK == 0 and key not in due)
        checks = [self._is_taken(key) for key in due[:_MAX_KEYS]]
        # A single check needs no task of its own.
        answers = await asyncio.gather(*checks) if len(checks) > 1 else [await each for each in checks]
        return list(compress(due, answers))

    async def wait(self, keys: Sequence[bytes], losses: Losses, cycle_seconds: float, latest_start: float) -> None:
        """Wait for the time to repeat a cycle that has lost ``keys``, at most until the monotonic ``latest_start``."""
        losses.cycles += 1
        hot_keys = {key: self._hot.setdefault(key, _HotKey()) for key in sorted(keys)[:_MAX_KEYS]}
        for hot in hot_keys.values():
            hot.contended_until = self._clock.monotonic() + _MEMORY_SECONDS
        if hot_keys and losses.line is None:
            line = hot_keys[min(hot_keys)].line
            must_queue = line.locked()
            with suppress(TimeoutError):
                async with asyncio.timeout(latest_start - self._clock.monotonic()):
                    await line.acquire()
                    losses.line = line
            if must_queue:
                return
        if hot_keys and all(self._slot(cycle_seconds) in hot.turn for hot in hot_keys.values()):
            return
        is_taken = any(hot.is_taken and hot.checked_slot == self._slot() for hot in hot_keys.values())
        pause_seconds = self._clock.random() * min(2 * cycle_seconds, _SLOT_SECONDS)
        start = (self._slot() + 1) * _SLOT_SECONDS if is_taken else self._clock.time() + pause_seconds
        if (is_taken or losses.cycles > 1) and self._clock.monotonic() - losses.since >= _SLOT_SECONDS:
            # A turn has room for two cycles. It grows if earlier turns were too short.
            losses.turns += 1
            slots = min(ceil(2 * cycle_seconds / _SLOT_SECONDS) * losses.turns, _MAX_TURN_SLOTS)
            # Without a turn, for example because the user may only read, the random pause remains.
            with suppress(ClientError):
                turn = await self._reserve(list(hot_keys), slots, self._slot(latest_start - self._clock.monotonic()))
                for hot in hot_keys.values():
                    hot.turn, hot.contended_until = turn, latest_start + _MEMORY_SECONDS
                start = turn.start * _SLOT_SECONDS
        await asyncio.sleep(min(start - self._clock.time(), latest_start - self._clock.monotonic()))

    async def _is_taken(self, key: bytes) -> bool:
        hot, slot = self._hot.setdefault(key, _HotKey()), self._slot()
        if slot in hot.turn:
            return False
        if hot.checked_slot != slot:
            hot.checked_slot, hot.is_taken = slot, False
            with suppress(ClientError):
                hot.is_taken = await self._was_reserved(key, slot, reserves=False)
        return hot.is_taken

    async def _reserve(self, keys: Sequence[bytes], slots: int, last_slot: int) -> range:
        """Reserve the first run of ``slots`` free slots. The result is shorter if none starts by ``last_slot``."""
        # The reservation must arrive before the other gateways check the slot.
        start = stop = self._slot(_SLOT_SECONDS / 4) + 1
        while stop - start < slots and max(start, self._slot()) <= last_slot:
            wanted = [(key, slot) for slot in range(stop, start + slots) for key in keys]
            stop = start + slots
            taken = await asyncio.gather(*(self._was_reserved(*each, reserves=True) for each in wanted))
            start = max([start, *(slot + 1 for (_, slot), is_taken in zip(wanted, taken, strict=True) if is_taken)])
        return range(start, stop)

    async def _was_reserved(self, key: bytes, slot: int, *, reserves: bool) -> bool:
        """Return whether a slot was reserved before this call.

        A reservation is the idempotency id of a transaction that deletes a missing key, so it adds no key to the user's
        data. A transaction whose condition cannot hold tests for that id without using it up.
        """
        try:
            reply = await self._client.txn(
                expect={_UNUSED_KEY: 0 if reserves else _IMPOSSIBLE_REVISION},
                delete=[_UNUSED_KEY],
                id=blake2b(b"%d %b" % (slot, key), digest_size=16).digest(),
                keyspace=self._keyspace,
                deadline_ms=_REQUEST_MS,
            )
        except Conflict:
            return False
        return reply.replayed

    def _slot(self, seconds_from_now: float = 0.0) -> int:
        return int((self._clock.time() + seconds_from_now) / _SLOT_SECONDS)
