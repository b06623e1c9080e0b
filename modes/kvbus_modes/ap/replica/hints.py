"""Keys that owners missed while they could not be reached, so that they get them as soon as they are back.

Bounded and in memory: what is forgotten here, by a restart too, is found by the comparison of copies.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from zlib import crc32

from kvbus.core.quorum import ReplicaSet
from kvbus.core.types import NodeIndex

MOST_KEYS = 1 << 16
"""For each owner."""


class Hints:
    """By owner, the engine keys that were written without it; their records are looked up when it is back."""

    def __init__(self) -> None:
        self._missed: dict[NodeIndex, dict[bytes, None]] = {}

    def add(self, owners: int, keys: Iterable[bytes]) -> None:
        """Remember ``keys`` for the ``owners`` (bits)."""
        for owner in map(NodeIndex, range(owners.bit_length())):
            if owners >> owner & 1:
                missed = self._missed.setdefault(owner, {})
                if len(missed) < MOST_KEYS:
                    missed.update(dict.fromkeys(keys))

    def add_far(self, missed: int, replicas: ReplicaSet, dc: str, keys: Sequence[bytes]) -> None:
        """Remember ``keys`` for those that ``missed`` them (bits) as seen from the data centre ``dc``.

        Of the owners in another one each key is remembered for a single one, and for none where some have it: they tell
        each other, over shorter ways.
        """
        self.add(missed & replicas.dc_masks.get(dc, 0), keys)
        for far, mask in replicas.dc_masks.items():
            if far != dc and missed & mask == mask != 0:
                owners = [node for node in replicas.nodes if mask >> node & 1]
                for number, owner in enumerate(owners):
                    self.add(1 << owner, [key for key in keys if crc32(key) % len(owners) == number])

    def take(self, owner: NodeIndex) -> list[bytes]:
        """Return what ``owner`` missed, and forget it."""
        return list(self._missed.pop(owner, ()))

    def pending(self) -> dict[NodeIndex, int]:
        """Return how many keys wait for each owner that missed any."""
        return {owner: len(missed) for owner, missed in self._missed.items()}
