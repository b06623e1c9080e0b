"""The cost model of a slow CPU, which turns the work of a step into virtual time.

The model counts messages, operations and storage records. It does not use the node's own estimates, so it can expose
wrong ones. An operation takes about a hundred times as long as on a real core, so a few hundred operations per second
overload a cluster.
"""

from collections.abc import Iterator, Sequence
from typing import cast

from kvbus.core.tick import Effects, Tick
from kvbus.core.types import Lsn
from kvbus.ports.engine import Engine, IndexingEngine, RecordTimes, Search
from kvbus.store.engine_ranges import Chunk, iterate, iterate_chunks, iterate_with_tombstones

TICK_COST = 8
"""The limit on the client operations in a tick. It is scaled down, so that a tick stays far below the timeouts."""
_STEP_SECONDS = 0.001
_MESSAGE_SECONDS = 0.0001
_OPERATION_SECONDS = 0.006
_WRITE_SECONDS = 0.0006
_READ_SECONDS = 0.0001
_SCAN_SECONDS = 0.00003

_Pairs = Iterator[tuple[bytes, bytes]]


def step_seconds(tick: Tick, out: Effects, requests: int) -> float:
    """Return the cost of a step without its storage accesses. ``requests`` includes the refused client requests."""
    messages = requests + len(tick.frames) + len(out.replies) + sum(map(len, out.peer_frames.values()))
    operations = len(tick.scans) + sum(len(columns.keys) for columns in tick.requests)
    return _STEP_SECONDS + messages * _MESSAGE_SECONDS + operations * _OPERATION_SECONDS


class MeteredEngine:
    """A proxy for an engine with a time index. It adds up the cost of the records that a node reads and writes.

    An iterator charges only the records that its caller consumes, and a search those that it examines.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine, self._index = engine, cast("IndexingEngine", engine)
        self._seconds = 0.0

    def __getattr__(self, name: str) -> object:
        return getattr(self._engine, name)

    def take_seconds(self) -> float:
        """Return the cost since the previous call."""
        seconds, self._seconds = self._seconds, 0.0
        return seconds

    def get(self, key: bytes) -> bytes | None:
        self._seconds += _READ_SECONDS
        return self._engine.get(key)

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self._seconds += len(keys) * _READ_SECONDS
        return self._engine.multi_get(keys)

    def apply(
        self,
        keys: Sequence[bytes],
        records: Sequence[bytes],
        encoded: bytes | None = None,
        previous: Sequence[bytes | None] | None = None,
    ) -> Lsn:
        self._seconds += len(keys) * _WRITE_SECONDS
        return self._engine.apply(keys, records, encoded, previous)

    def purge(self, keys: Sequence[bytes]) -> Lsn:
        self._seconds += len(keys) * _WRITE_SECONDS
        return self._engine.purge(keys)

    def scan(self, start: bytes, end: bytes) -> _Pairs:
        return self._charge_pairs(self._engine.scan(start, end))

    def iterate(self, start: bytes, end: bytes, *, reverse: bool = False) -> _Pairs:
        return self._charge_pairs(iterate(self._engine, start, end, reverse=reverse))

    def iterate_chunks(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Chunk]:
        return self._charge_chunks(iterate_chunks(self._engine, start, end, reverse=reverse))

    def iterate_with_tombstones(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Chunk]:
        return self._charge_chunks(iterate_with_tombstones(self._engine, start, end, reverse=reverse))

    def iterate_unindexed(self, start: bytes, end: bytes) -> _Pairs:
        return self._charge_pairs(self._index.iterate_unindexed(start, end))

    def search_dead(self, start: bytes, until_ms: float, times: RecordTimes) -> list[Search]:
        return list(map(self._charge_search, self._index.search_dead(start, until_ms, times)))

    def search_written(self, start: bytes, end: bytes, since_ms: float, times: RecordTimes) -> list[Search]:
        return list(map(self._charge_search, self._index.search_written(start, end, since_ms, times)))

    def _charge_chunks(self, chunks: Iterator[Chunk]) -> Iterator[Chunk]:
        for chunk in chunks:
            self._seconds += len(chunk[0]) * _SCAN_SECONDS
            yield chunk

    def _charge_pairs(self, pairs: _Pairs) -> _Pairs:
        for pair in pairs:
            self._seconds += _SCAN_SECONDS
            yield pair

    def _charge_search(self, search: Search) -> Search:
        for step in search:
            self._seconds += len(step.examined) * _SCAN_SECONDS
            yield step
