"""What is left of a node's Raft replicas, as its mode reports it when the cluster checks for lost data."""

from collections.abc import Mapping
from typing import NamedTuple, Protocol, runtime_checkable


class Remains(NamedTuple):
    """The state of one replica of a Raft group that no owner leads.

    Attributes:
        is_learner: The replica is new, or may have lost votes or entries.
        has_lost: The replica is a learner, and may lack entries that it or its predecessor has acknowledged.
        has_data: The replica has entries, and the records that precede them. A witness has no records, and neither has
            a replica that is receiving a snapshot.
        first_index: The index of the first entry that the replica can send to another one.
    """

    is_learner: bool
    has_lost: bool
    has_data: bool
    term: int
    last_term: int
    last_index: int
    first_index: int

    @property
    def position(self) -> tuple[int, int]:
        """The term and the index of the last entry, by which an election compares logs."""
        return self.last_term, self.last_index


@runtime_checkable
class ReportsRemains(Protocol):
    """A mode whose Raft groups are protected against the loss of their majority."""

    def remains(self) -> Mapping[int, Remains]:
        """Return this node's replica of each group that has no leader, or whose leader is a witness."""
        ...
