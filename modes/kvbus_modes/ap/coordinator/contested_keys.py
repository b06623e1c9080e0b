"""Keys that several nodes write at the same time.

A replica that lags has not seen the others' writes when it makes its own, and each of these costs everybody a merge. So
who hears of it waits for all replicas with its next writes of these keys, and no queue of such work builds up.
"""

from __future__ import annotations

from collections.abc import Iterable

MOST_KEYS = 1 << 16


class ContestedKeys:
    """Engine keys of which a replica kept other versions beside the last one that it was sent."""

    def __init__(self) -> None:
        self._keys: dict[bytes, None] = {}

    def add(self, keys: Iterable[bytes]) -> None:
        """Remember ``keys``; where they are too many, all others are forgotten, which only makes them quicker."""
        if len(self._keys) >= MOST_KEYS:
            self._keys.clear()
        self._keys.update(dict.fromkeys(keys))

    def has_one_of(self, keys: Iterable[bytes]) -> bool:
        """Say whether one of ``keys`` is contested."""
        return bool(self._keys) and not self._keys.keys().isdisjoint(keys)

    def remove(self, keys: Iterable[bytes]) -> None:
        """Forget ``keys``: all replicas have the same versions of them."""
        if self._keys:
            for key in keys:
                self._keys.pop(key, None)
