"""The commands that visit a whole keyspace: ``SCAN``, ``KEYS``, ``DBSIZE``, ``FLUSHDB`` and the counts of ``INFO``."""

from collections.abc import AsyncIterator
from contextlib import suppress
from math import inf
from secrets import randbelow
from typing import NamedTuple

from kvbus.errors import ClientError
from kvbus.gateway.redis.commands.arguments import ScanOptions
from kvbus.gateway.redis.patterns import compile_pattern
from kvbus.gateway.redis.replies import RedisError, Reply
from kvbus.gateway.redis.requests.store import Store
from kvbus.gateway.redis.view import MAX_KEY_BYTES, type_name

MAX_CURSORS = 16_384
MAX_LISTED_KEYS = 100_000
_PAGE_KEYS = 1000
# JavaScript clients convert a cursor to a floating-point number.
_CURSOR_NUMBERS = (1 << 53) - 1
_COUNTED_PAGES, _TTL_SAMPLES = 20, 16
_REUSE_SECONDS = 60.0
"""An estimate that needed several pages is reused for this long."""


class KeyCounts(NamedTuple):
    """The estimated number of keys and of keys with a TTL, and their mean TTL in milliseconds."""

    keys: int
    expires: int
    avg_ttl: int


class Scans:
    """The scans of one keyspace. It maps the integer cursors of Redis clients to the cursors of the cluster."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._cursors: dict[int, bytes] = {}
        self._estimate: KeyCounts | None = None
        self._reuse_until = -inf

    async def scan(self, options: ScanOptions) -> Reply:
        cursor = self._cursors.get(options.cursor)
        if options.cursor and cursor is None:
            raise RedisError("invalid cursor; it has expired or belongs to another gateway, so start again with 0")
        deadline = self._store.deadline()
        prefix = options.pattern.prefix[:MAX_KEY_BYTES]
        page = await self._store.scan(prefix, cursor, min(options.wanted_keys, _PAGE_KEYS), deadline)
        keys = [entry.key for entry in page.entries if options.pattern.matches(entry.key)]
        if options.type_name is not None:
            stored = await self._store.read_with_current_settings(keys, deadline)
            keys = [key for key in keys if type_name(stored[key].value) == options.type_name]
        return [b"0" if page.cursor is None else b"%d" % self._remember(page.cursor), keys]

    async def keys(self, text: bytes) -> Reply:
        pattern = compile_pattern(text)
        matches: list[bytes] = []
        async for keys in self._pages(pattern.prefix):
            matches += filter(pattern.matches, keys)
            if len(matches) > MAX_LISTED_KEYS:
                raise RedisError(f"KEYS returns at most {MAX_LISTED_KEYS} keys; use SCAN", kind="listed_keys")
        return matches

    async def count(self) -> int:
        return sum([len(keys) async for keys in self._pages(b"")])

    async def estimate(self, deadline: float) -> KeyCounts | None:
        """Estimate the size of the keyspace at a bounded cost. If that fails, return the last estimate or None."""
        if self._store.clock.monotonic() >= self._reuse_until:
            with suppress(ClientError, RedisError):
                self._estimate = await self._sample(deadline)
        return self._estimate

    async def _sample(self, deadline: float) -> KeyCounts:
        """Count the first keys, and extrapolate from the share of the partitions that they fill."""
        page = await self._store.scan(b"", None, _PAGE_KEYS, deadline)
        sampled = [entry.key for entry in page.entries[:: max(1, len(page.entries) // _TTL_SAMPLES)]]
        stored = await self._store.read_with_current_settings(sampled, deadline) if sampled else {}
        ttls_ms = [each.ttl_ms for each in stored.values() if each.ttl_ms is not None]
        keys, pages, last_start = len(page.entries), 1, (self._store.clock.monotonic() + deadline) / 2
        while page.cursor is not None and pages < _COUNTED_PAGES and self._store.clock.monotonic() < last_start:
            page = await self._store.scan(b"", page.cursor, _PAGE_KEYS, deadline)
            keys, pages = keys + len(page.entries), pages + 1
        if page.cursor is not None and (await self._store.describe()).placement != "one":
            # A cursor begins with its partition, which is half counted on average.
            keys = round(keys * await self._store.partition_count() / (int.from_bytes(page.cursor[:2]) + 0.5))
        if keys > _PAGE_KEYS:
            self._reuse_until = self._store.clock.monotonic() + _REUSE_SECONDS
        return KeyCounts(keys, keys * len(ttls_ms) // max(1, len(stored)), sum(ttls_ms) // max(1, len(ttls_ms)))

    async def flush(self) -> None:
        self._reuse_until = -inf
        async for keys in self._pages(b""):
            for outcome in await self._store.delete(keys, self._store.deadline()):
                if isinstance(outcome, ClientError):
                    raise outcome

    async def _pages(self, prefix: bytes) -> AsyncIterator[list[bytes]]:
        cursor = None
        while True:
            page = await self._store.scan(prefix, cursor, _PAGE_KEYS, self._store.deadline())
            yield [entry.key for entry in page.entries]
            if (cursor := page.cursor) is None:
                return

    def _remember(self, cursor: bytes) -> int:
        """Return a new number for a cursor. It is random, so that another gateway's number is not mistaken for it."""
        if len(self._cursors) >= MAX_CURSORS:
            del self._cursors[next(iter(self._cursors))]
        number = 1 + randbelow(_CURSOR_NUMBERS)
        self._cursors[number] = cursor
        return number
