"""The state of a write batch in flight: its new versions and the quorum state of its operations."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Located
from kvbus.core.quorum import ReplicaSet, Requirement
from kvbus.core.request import DEFAULT_OPTIONS, RequestColumns
from kvbus.core.types import BatchId
from kvbus_modes.ap.batch import Batch


class Versions(NamedTuple):
    """The new versions that the coordinator has created for a batch of writes.

    Attributes:
        tokens: The causal contexts for the reply. In a typed keyspace, they are the encoded results instead.
        records: The records to store.
        wall_ms: The time of the writes.
        previous: The records that the writes replace, or None if they are unknown. :meth:`select` sets this to None,
            because storing one part of a batch can change the records that a later part replaces.
        is_repeat: True if the writes have been stored and sent once before.
    """

    located: Located
    tokens: list[bytes | None]
    records: list[bytes]
    wall_ms: int
    previous: list[bytes | None] | None = None
    is_repeat: bool = False

    def select(self, chosen: Sequence[int]) -> Versions:
        """Return the operations at the indices ``chosen``."""
        return self._replace(
            located=self.located.select(chosen),
            tokens=[self.tokens[index] for index in chosen],
            records=[self.records[index] for index in chosen],
            previous=None,
        )


_NONE = Versions(Located(ReplicaSet((), 0, {}), RequestColumns("", "", DEFAULT_OPTIONS), []), [], [], 0)


class WriteBatch(Batch):
    """A write batch in flight. Each operation that a node has rejected gets its own quorum state.

    Attributes:
        positions: Maps an operation's index in the frame that was sent to its index in ``versions``. It is None while
            the two indexes are the same.
        stragglers: Maps the frame index of each rejected operation to a batch that holds only that operation.
        is_rejected: True if this batch is one of those single-operation batches.
        extra_siblings: Maps an engine key to the siblings that replicas reported holding in addition to the new
            version. The siblings carry values only in a typed keyspace.
        rows: The row of each operation in the frame that was sent, if several operations share a row. The frame indexes
            in ``positions`` and ``stragglers`` then count operations, not rows.
    """

    __slots__ = ("extra_siblings", "is_rejected", "keyspace", "positions", "rows", "stragglers", "versions")

    def __init__(
        self, id: BatchId, versions: Versions, requirement: Requirement, now: float, *, keyspace: Keyspace
    ) -> None:
        located = versions.located
        Batch.__init__(self, id, located.columns, located.replicas, requirement, now)
        self.keyspace = keyspace
        self.versions = versions
        self.positions: dict[int, int] | None = None
        self.stragglers: dict[int, WriteBatch] = {}
        self.extra_siblings: dict[bytes, bytes] = {}
        self.is_rejected = False
        self.rows: Sequence[int] = ()

    def retire(self, now: float) -> None:
        """Free everything except the set of nodes that have not acknowledged yet."""
        Batch.retire(self, now)
        self.versions, self.stragglers, self.extra_siblings = _NONE, {}, {}

    def split_failed(self, failed: tuple[int, ...]) -> None:
        """Move each operation that a node could not store into a batch with its own quorum state."""
        positions = self.positions or {index: index for index in range(len(self.columns.keys))}
        newly_failed = [index for index in failed if index in positions and index not in self.stragglers]
        for index in newly_failed:
            part = self.versions.select([positions[index]])
            straggler = WriteBatch(self.id, part, self.requirement, self.started, keyspace=self.keyspace)
            straggler.answered, straggler.awaited, straggler.lost = self.answered, self.awaited, self.lost
            straggler.replied, straggler.is_rejected, straggler.extra_siblings = self.replied, True, self.extra_siblings
            self.stragglers[index] = straggler
        remaining = [index for index in positions if index not in self.stragglers]
        self.keep([positions[index] for index in remaining])
        self.positions = {index: position for position, index in enumerate(remaining)}

    def keep(self, chosen: Sequence[int]) -> None:
        """Keep only the operations at the indices ``chosen`` of ``versions``."""
        self.versions = self.versions.select(chosen)
        self.columns = self.versions.located.columns
