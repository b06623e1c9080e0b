"""Hints: the keys whose writes an unreachable owner has missed. They are replayed when the owner reconnects.

Hints are kept in memory, and their number is limited. Anti-entropy repairs any write whose hint is dropped or lost in a
restart.
"""

from collections.abc import Iterable, Sequence
from zlib import crc32

from kvbus.core.quorum import ReplicaSet
from kvbus.core.types import NodeIndex, NodeMask

MAX_KEYS = 1 << 16
"""The limit on hints per owner."""


class Hints:
    """The engine keys that each owner has missed. The records are looked up when the hints are replayed."""

    def __init__(self) -> None:
        self._missed: dict[NodeIndex, dict[bytes, None]] = {}
        # The owners whose hints should be replayed without waiting for the next round of anti-entropy.
        self.urgent: NodeMask = 0
        # The number of frames with hints or repaired records that this node has received.
        self.received_frames = 0

    def add(self, owners: NodeMask, keys: Iterable[bytes]) -> None:
        """Add hints for ``keys`` for each node in the mask ``owners``."""
        for owner in map(NodeIndex, range(owners.bit_length())):
            if owners >> owner & 1:
                missed = self._missed.setdefault(owner, {})
                if len(missed) < MAX_KEYS:
                    missed.update(dict.fromkeys(keys))

    def add_per_dc(self, missed: NodeMask, replicas: ReplicaSet, dc: str, keys: Sequence[bytes]) -> None:
        """Add hints for ``keys`` for the nodes in the mask ``missed``. ``dc`` is the local data centre.

        A remote data centre gets hints only if all its owners missed the write. Each key is then hinted for just one of
        those owners. The other owners receive the write from that owner.
        """
        self.add(missed & replicas.dc_masks.get(dc, 0), keys)
        for remote_dc, mask in replicas.dc_masks.items():
            if remote_dc != dc and missed & mask == mask != 0:
                owners = [node for node in replicas.nodes if mask >> node & 1]
                for number, owner in enumerate(owners):
                    self.add(1 << owner, [key for key in keys if crc32(key) % len(owners) == number])

    def pop(self, owner: NodeIndex) -> list[bytes]:
        """Remove and return the keys that ``owner`` missed."""
        self.urgent &= ~(1 << owner)
        return list(self._missed.pop(owner, ()))

    def pending(self) -> dict[NodeIndex, int]:
        """Return the number of hints for each owner that has any."""
        return {owner: len(missed) for owner, missed in self._missed.items()}
