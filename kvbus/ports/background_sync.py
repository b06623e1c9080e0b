"""The optional interface of an engine whose fsyncs run in the background, so that the node keeps serving requests.

An engine that lacks this interface is committed with :meth:`~kvbus.ports.engine.Engine.commit`, which blocks the node.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol, runtime_checkable

from kvbus.core.types import Lsn


class Syncer(Protocol):
    """Runs one fsync at a time in the background. A real node uses a thread, and a simulated node uses virtual time."""

    def begin(self, sync: Callable[[], None]) -> None:
        """Start an fsync. The caller must have called :meth:`wait` for the previous one.

        Args:
            sync: The function that performs the fsync. It must not touch any state of the engine.
        """
        ...

    @property
    def has_ended(self) -> bool:
        """Whether an fsync has ended and :meth:`wait` has not been called for it yet."""
        ...

    def wait(self) -> None:
        """Block until the fsync has ended, and raise its error if it failed."""
        ...


class Rollback(NamedTuple):
    """A failed append to the log.

    Attributes:
        durable_lsn: The LSN of the newest batch that was kept. Later LSNs may be reused.
        reason: The error message.
    """

    durable_lsn: Lsn
    reason: str


@runtime_checkable
class BackgroundSync(Protocol):
    """The methods that an engine adds to :class:`~kvbus.ports.engine.Engine` to commit without blocking.

    ``commit``, ``drop_range`` and ``close`` still block. They first wait for all fsyncs in flight.
    """

    def use_syncer(self, syncer: Syncer | None) -> bool:
        """Wait for all fsyncs in flight, and run later ones through ``syncer``.

        Args:
            syncer: The syncer, or None to return to blocking fsyncs.

        Returns:
            Whether the engine uses the syncer. The other methods may be called only if it does.
        """
        ...

    def begin_commit(self, *, is_idle: bool = False) -> None:
        """Write the queued batches and start their fsync. Do nothing while an fsync is in flight.

        Call this method again after each fsync. :meth:`take_rollback` reports a full disk.

        Args:
            is_idle: Whether the call is periodic, so that the engine has time for housekeeping.

        Raises:
            OSError: A write failed. This is fatal.
        """
        ...

    def end_sync(self) -> None:
        """Collect the result of the fsync that has ended. This may advance ``durable_lsn``.

        Raises:
            OSError: The fsync failed. This is fatal.
        """
        ...

    def take_rollback(self) -> Rollback | None:
        """Return the first failed append since the previous call, including one that a maintenance job caused."""
        ...

    @property
    def is_syncing(self) -> bool:
        """Whether an fsync is in flight."""
        ...

    @property
    def needs_blocking_commit(self) -> bool:
        """Whether the next commit must block, for example because too much data is queued behind a slow fsync."""
        ...

    def request_blocking_commits(self) -> None:
        """Make commits block for a few seconds.

        During that time, all batches are durable when a step of the node begins.
        """
        ...
