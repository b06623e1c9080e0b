"""Of which partitions this node is a replica, for whom: what it answers counts towards R and W only there.

Owners change one replica at a time, and a quorum must never be made of what some coordinators take for the owners and
others do not. So a node counts

- for no request under a topology that it does not know yet, and for none from before ``least``;
- in a partition, for none from before it gained or lost that;
- in a partition that it took over, for nothing until it has what the last owner had.

A coordinator whose requests are refused as old has been told of the newer topology by then.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvbus.core.keyspace import partition_of_key
from kvbus.core.topology import Topology
from kvbus.core.types import Epoch, NodeIndex
from kvbus_modes.ap.frames import DAMAGED


class Ownership:
    """``lacks`` has the partitions that are yet to be taken over, each with its last owner, if that is there."""

    def __init__(self, me: NodeIndex, topology: Topology) -> None:
        self._me = me
        self._topology = topology
        self._owned = self._partitions()
        # What was gained or lost before this start is not known: nothing older counts.
        self._oldest = topology.epoch
        self._since: dict[int, Epoch] = {}
        self._taken: dict[int, Epoch] = {}
        self.lacks: dict[int, NodeIndex | None] = {}
        self._note_moves()

    @property
    def epoch(self) -> Epoch:
        """The newest topology's."""
        return self._topology.epoch

    def renew(self) -> None:
        """Follow a newer topology."""
        owned = self._partitions()
        self._since.update(dict.fromkeys(owned ^ self._owned, self._topology.epoch))
        self._owned = owned
        self._note_moves()

    def has_taken(self, partition: int) -> None:
        """Count for a partition from here on: all that its last owner had is here."""
        del self.lacks[partition]
        self._taken[partition] = self._topology.state.moves[partition].epoch

    def refused(self, keys: Sequence[bytes], epoch: int) -> list[int]:
        """Return the indices of the engine keys for which this node is no replica under the topology ``epoch``."""
        if epoch == self._topology.epoch and not self.lacks:
            return []
        return [index for index, key in enumerate(keys) if self._refuses(partition_of_key(key), epoch)]

    def refuses_one_of(self, partitions: Iterable[int], epoch: int) -> bool:
        """Say whether this node is no replica of one of ``partitions`` under the topology ``epoch``."""
        if epoch == self._topology.epoch and not self.lacks:
            return False
        return any(self._refuses(partition, epoch) for partition in partitions)

    def _refuses(self, partition: int, epoch: int) -> bool:
        if not max(self._oldest, self._topology.state.least) <= epoch <= self._topology.epoch:
            return True
        return partition in self.lacks or epoch < self._since.get(partition, 0)

    def _partitions(self) -> set[int]:
        return {partition for partition, owners in enumerate(self._topology.owners) if self._me in owners}

    def _note_moves(self) -> None:
        """Note which partitions are to be taken over."""
        moves = self._topology.state.moves
        self._taken = {
            each: epoch for each, epoch in self._taken.items() if each in moves and moves[each].epoch == epoch
        }
        self.lacks = {
            partition: move.giver
            for partition, move in moves.items()
            if move.taker == self._me and partition not in self._taken
        }


def without(records: Sequence[bytes | None], indices: Sequence[int]) -> list[bytes | None]:
    """Return the records of an answer that says nothing of those at ``indices``."""
    told = list(records)
    for index in indices:
        told[index] = DAMAGED
    return told
