"""Identifiers and units that every layer shares."""

from typing import NamedTuple, NewType

NodeIndex = NewType("NodeIndex", int)
"""A node's short id, which is its index in the topology's list of members. An id is never reused.

The initial members are numbered in the order of their sorted names.
"""

NodeMask = int
"""A set of nodes, in which the bit ``1 << node`` stands for the node with that short id."""

Partition = NewType("Partition", int)
"""A partition's number, 0 … Q-1, in ring order."""

Epoch = NewType("Epoch", int)
"""The topology document's version, from 1."""

Lsn = NewType("Lsn", int)
"""A log sequence number. The engine's commit log numbers its batches of writes from 1, and 0 means no batch."""

BatchId = NewType("BatchId", int)
"""The id of a batch in flight at its coordinator. A node never reuses an id, even after a restart."""


class Position(NamedTuple):
    """A point in the life of a data directory: a start of its node, and an LSN that was synced during that start."""

    incarnation: int
    start_id: int
    lsn: int
