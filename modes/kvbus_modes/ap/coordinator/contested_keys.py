"""Tracking of contested keys, which several nodes are writing concurrently.

A lagging replica coordinates writes without having seen the other replicas' writes, and each such write forces a merge
on every replica. A coordinator that learns of the conflict therefore waits for all replicas on its next writes to these
keys. This keeps a backlog of merges from building up.
"""

from __future__ import annotations

from collections.abc import Iterable

MAX_KEYS = 1 << 16


class ContestedKeys:
    """The contested keys. A key is contested if a replica acknowledged a write and also reported other versions."""

    def __init__(self) -> None:
        self._keys: dict[bytes, None] = {}

    def add(self, keys: Iterable[bytes]) -> None:
        """Mark ``keys`` as contested.

        If the set is full, it is cleared first. The only effect is that writes to the forgotten keys no longer wait for
        all replicas.
        """
        if len(self._keys) >= MAX_KEYS:
            self._keys.clear()
        self._keys.update(dict.fromkeys(keys))

    def contains_any(self, keys: Iterable[bytes]) -> bool:
        """Return whether any of ``keys`` is contested."""
        return bool(self._keys) and not self._keys.keys().isdisjoint(keys)

    def remove(self, keys: Iterable[bytes]) -> None:
        """Unmark ``keys``, because all replicas have the same versions of them."""
        if self._keys:
            for key in keys:
                self._keys.pop(key, None)
