"""The keys whose latest local change is not durable yet. Only reads of these keys wait for the commit log."""

from collections import deque
from collections.abc import Sequence
from itertools import chain

from kvbus.core.keyspace import ENGINE_HEAD_BYTES
from kvbus.core.types import Lsn
from kvbus.ports.engine import Engine

_MAX_DURABLE_BATCHES = 16
"""Reads forget the durable batches. Writes do so only if this many batches are listed."""


class UnsyncedKeys:
    """Tracks the keys that were stored or purged in batches after the engine's durable LSN."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._batches: deque[tuple[Lsn, Sequence[bytes]]] = deque()
        # All keys of ``_batches``. The set is built only when a read needs it, so writes alone do not pay for it.
        self._keys: set[bytes] | None = None

    def add(self, lsn: Lsn, keys: Sequence[bytes]) -> None:
        """Record that the batch ``lsn`` has changed ``keys``."""
        if len(self._batches) >= _MAX_DURABLE_BATCHES:
            self._forget_durable()
        self._batches.append((lsn, keys))
        if self._keys is not None:
            self._keys.update(keys)

    def clear(self) -> None:
        """Forget all batches. Call this after a rollback, which has undone every batch that was not durable."""
        self._batches.clear()
        self._keys = None

    def lsn_for(self, keys: Sequence[bytes]) -> Lsn | None:
        """Return the LSN that must be durable before a read of ``keys`` is answered, or None if it need not wait."""
        if self._batches and self._forget_durable() and not self._all().isdisjoint(keys):
            return self._engine.applied_lsn
        return None

    def lsn_for_range(self, start: bytes, end: bytes, prefix: bytes) -> Lsn | None:
        """Like :meth:`lsn_for`, for the engine keys from ``start`` to ``end`` whose user key starts with ``prefix``."""
        if self._forget_durable() and any(
            start <= key < end and key.startswith(prefix, ENGINE_HEAD_BYTES) for key in self._all()
        ):
            return self._engine.applied_lsn
        return None

    def _all(self) -> set[bytes]:
        if self._keys is None:
            self._keys = set(chain.from_iterable(keys for _, keys in self._batches))
        return self._keys

    def _forget_durable(self) -> bool:
        """Forget the batches that have become durable, and return whether any others remain."""
        batches, durable = self._batches, self._engine.durable_lsn
        if batches and batches[-1][0] <= durable:
            self.clear()
        while batches and batches[0][0] <= durable:
            batches.popleft()
            self._keys = None
        return bool(batches)
