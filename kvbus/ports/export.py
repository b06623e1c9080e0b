"""The interface through which a node exports a mode's data for backups. Source: ADMIN_PROTOCOL.md, "Backups".

A *pin* is a snapshot of the storage engine that the node keeps open while a backup reads it. The node owns the pins.
The mode decides when its replicas are complete enough to be pinned, and it decodes its own records.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from kvbus.core.backup.page import Page
from kvbus.core.keyspace import Keyspace
from kvbus.core.tick import Effects


class PinRequest(NamedTuple):
    """A request to prepare replicas for a snapshot.

    Attributes:
        keyspace: The keyspace. In a mode with Raft groups, the snapshot serves all keyspaces of the mode.
        partitions: The partitions that the backup wants from this node.
        pause: The id that :meth:`Exporter.pause` returned, or None. If it is given, writes must still be paused when
            the snapshot is taken.
        allows_stale: Whether a replica may be pinned although it might lack acknowledged writes.
    """

    keyspace: Keyspace
    partitions: Sequence[int]
    pause: int | None
    allows_stale: bool


class Prepared(NamedTuple):
    """The outcome of a :class:`PinRequest`.

    Attributes:
        partitions: The partitions that a snapshot may serve.
        stale: Those of ``partitions`` that might lack acknowledged writes.
        reason: Why the other requested partitions cannot be served.
    """

    partitions: Sequence[int]
    stale: Sequence[int] = ()
    reason: str = ""


class PauseEnded(Prepared):
    """The outcome of a request whose pause ended before the snapshot could be taken."""


class Exporter(Protocol):
    """The part of a mode that supports backups."""

    def exportable(self) -> Sequence[int]:
        """Return the partitions that this node can currently offer to a backup."""
        ...

    def pause(self, now: float) -> tuple[int, Mapping[int, int]]:
        """Stop proposing writes briefly. Only a mode with Raft groups implements this method.

        Args:
            now: The monotonic time in seconds.

        Returns:
            The id of the pause, and the term of each partition that this node leads.

        Raises:
            ClientError: The mode cannot pause now, or it has no Raft groups.
        """
        ...

    def prepare(self, request: PinRequest, done: Callable[[Prepared], None], now: float, out: Effects) -> None:
        """Bring replicas up to date for a snapshot.

        Args:
            request: The replicas and the guarantee that the backup needs.
            done: A callback that the mode calls exactly once. The node takes the snapshot during the call.
            now: The monotonic time in seconds.
            out: The collector for the effects of this step.
        """
        ...

    def add_rows(self, page: Page, keyspace: Keyspace, pairs: Sequence[tuple[bytes, bytes]], wall_ms: int) -> None:
        """Add the values of stored records to a page, with their expiry times.

        A record must be added even if it looks expired, because this node's clock may be wrong.

        Args:
            page: The page to extend.
            keyspace: The keyspace of the records.
            pairs: Engine keys and their records, in key order.
            wall_ms: The current time, in Unix milliseconds.
        """
        ...


@runtime_checkable
class LongPauser(Protocol):
    """An exporter that offers a longer pause to a backup that has received :class:`PauseEnded`."""

    def pause_long(self, now: float) -> tuple[int, Mapping[int, int]]:
        """Stop proposing writes as :meth:`Exporter.pause` does, but for long enough to reach distant members."""
        ...


@runtime_checkable
class CorruptionHandler(Protocol):
    """An exporter that offers each partition on only one node, and can pass that role to another replica."""

    def handle_corruption(self, partitions: Sequence[int], now: float, out: Effects) -> None:
        """Let other replicas offer the partitions of a pin in which an export has encountered corruption."""
        ...


@runtime_checkable
class Salvager(Exporter, Protocol):
    """An exporter that can also export partitions without a quorum, for ``kvbus backup --cl one``."""

    def remains(self) -> Mapping[int, Sequence[int]]:
        """Return the rank of each partition of which this node has data.

        A backup takes a partition from the node whose rank sorts last. The first number of a rank is 1 if the data is
        a replica, and 0 if it is only some records of the partition.
        """
        ...

    def unapplied(self, partitions: Sequence[int]) -> Mapping[bytes, bytes]:
        """Return the records that this node has received but not yet stored in the engine, by engine key.

        The method must not change the node's state. The records take precedence over those in the snapshot.

        Args:
            partitions: Partitions that :meth:`remains` has just returned.

        Raises:
            CorruptionError: A record that is needed cannot be read.
        """
        ...
