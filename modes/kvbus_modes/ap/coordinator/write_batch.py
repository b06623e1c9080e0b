"""The state of a write batch in flight: its new versions and the quorum state of its operations."""

from collections.abc import Sequence

from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Located
from kvbus.core.quorum import ReplicaSet, Requirement
from kvbus.core.request import DEFAULT_OPTIONS, RequestColumns
from kvbus.core.types import BatchId
from kvbus_modes.ap.batch import Batch
from kvbus_modes.ap.coordinator.write_rules import Versions, WriteRules

_NONE = Versions(Located(ReplicaSet((), 0, {}), RequestColumns("", "", DEFAULT_OPTIONS), []), [], [], 0)


class WriteBatch(Batch):
    """A write batch in flight. Each operation that a node has rejected gets its own quorum state.

    Attributes:
        positions: Maps an operation's index in the frame that was sent to its index in ``versions``. It is None while
            the two indexes are the same.
        stragglers: Maps the frame index of each rejected operation to a batch that holds only that operation.
        is_rejected: True if this batch is one of those single-operation batches.
        extra_siblings: Maps an engine key to the siblings that replicas reported holding in addition to the new
            version. The siblings carry no values.
        rows: The row of each operation in the frame that was sent, if several operations share a row. The frame indexes
            in ``positions`` and ``stragglers`` then count operations, not rows.
    """

    __slots__ = ("extra_siblings", "is_rejected", "keyspace", "positions", "rows", "rules", "stragglers", "versions")

    def __init__(
        self,
        id: BatchId,
        versions: Versions,
        requirement: Requirement,
        now: float,
        keyspace: Keyspace,
        rules: WriteRules,
    ) -> None:
        located = versions.located
        Batch.__init__(self, id, located.columns, located.replicas, requirement, now)
        self.keyspace = keyspace
        self.rules = rules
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
            straggler = WriteBatch(self.id, part, self.requirement, self.started, self.keyspace, self.rules)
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
