"""The write state of an engine: its log sequence numbers (LSNs), and whether it is running, read-only or stopped.

::

    running ──no free space──▶ read-only ──free space again──▶ running
       └────any other disk error──▶ stopped permanently
"""

import logging
from collections.abc import Callable
from types import TracebackType

from kvbus.core.types import Lsn
from kvbus.errors import ReadOnly, ShuttingDown
from kvbus.ports.disk import Disk, MeasuredDisk
from kvbus.store.disk_reserve import DiskReserve
from kvbus_storage.disk_space import is_disk_full, is_out_of_space, space_error_message
from kvbus_storage.options import EngineOptions

logger = logging.getLogger(__name__)

_PROBE_SECONDS = 1.0
_MEASURE_BYTES, _MEASUREMENTS_PER_RESERVE = 256 << 10, 64
"""The free space is measured after this much has been written, or after this part of the reserve if that is less."""
_STALL_MESSAGE = (
    "too much data is waiting to be flushed: the storage worker is blocked or keeps exiting, see the node's log; "
    "writes will resume automatically when it has caught up"
)


class StopOnError:
    """The context manager behind :meth:`EngineState.stopping_on_error`.

    It is a class because a generator-based context manager would add several times as much overhead to each commit.
    """

    __slots__ = ("_state",)

    def __init__(self, state: EngineState) -> None:
        self._state = state

    def __enter__(self) -> None:
        """Do nothing on entry."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop the engine if the block raised ``OSError``. The exception propagates."""
        if isinstance(error, OSError):
            self._state.stop(error)


class EngineState:
    """The write state that all engines share. ``running`` is False after the engine is closed or has stopped.

    Invariant: ``recovered_lsn <= synced_lsn <= durable_lsn <= last_lsn <= applied_lsn``. Only ``applied_lsn`` ever
    decreases, when a rollback resets it to ``last_lsn``.
    """

    __slots__ = (
        "_clock",
        "_commit_count",
        "_configured_options",
        "_disk_full_message",
        "_failed_batches",
        "_failure",
        "_fitted_bytes",
        "_last_sync_s",
        "_measure_at_bytes",
        "_measured_disk",
        "_on_sync",
        "_probe_at",
        "_stall_message",
        "_stored_bytes",
        "_sync_count",
        "_synced_at",
        "_unmeasured_bytes",
        "applied_lsn",
        "count_pending_bytes",
        "durable_lsn",
        "last_lsn",
        "options",
        "read_only",
        "recovered_lsn",
        "reserve",
        "running",
        "synced_lsn",
    )

    options: EngineOptions
    """The configured options, with sizes that are reduced to fit the disk reserve."""
    applied_lsn: Lsn
    """The LSN of the newest batch that is visible to reads."""
    last_lsn: Lsn
    """The LSN of the newest batch that has been written to the log."""
    durable_lsn: Lsn
    """The LSN of the newest batch that is durable according to the durability setting.

    It equals ``synced_lsn`` with ``sync = "batch"``, and ``last_lsn`` otherwise.
    """
    synced_lsn: Lsn
    """The LSN of the newest batch that survives a power failure, regardless of the durability setting."""
    recovered_lsn: Lsn
    """The LSN of the newest batch that recovery found."""

    def __init__(
        self,
        disk: Disk,
        options: EngineOptions,
        recovered_lsn: Lsn,
        *,
        clock: Callable[[], float],
        on_sync: Callable[[float], None] | None,
    ) -> None:
        self.options = self._configured_options = options
        self.reserve = DiskReserve()
        self.count_pending_bytes: Callable[[], tuple[int, int]] = lambda: (0, 0)
        self._measured_disk = disk if isinstance(disk, MeasuredDisk) else None
        # The size of the engine's files at the last measurement, the bytes written since then, and the size of
        # the reserve to which the options were fitted.
        self._stored_bytes = self._unmeasured_bytes = self._fitted_bytes = 0
        self._measure_at_bytes = _MEASURE_BYTES
        self._clock = clock
        self._on_sync = on_sync
        self.applied_lsn = self.last_lsn = self.durable_lsn = self.synced_lsn = self.recovered_lsn = recovered_lsn
        self.running = True
        self.read_only = False
        # The error messages for a full disk and for a write stall. Each is empty unless its condition holds.
        self._disk_full_message = self._stall_message = ""
        self._failure: OSError | None = None
        self._synced_at = clock()
        self._probe_at = self._last_sync_s = 0.0
        self._sync_count = self._failed_batches = 0
        self._commit_count: int = 0

    def check_writable(self) -> None:
        """Check that the engine accepts writes.

        Raises:
            ReadOnly: The disk is full, or writes are stalled.
            OSError: The engine stopped after an earlier error.
            ShuttingDown: The engine is closed.
        """
        if not self.running:
            self.raise_not_running()
        if self.read_only:
            raise self.read_only_error()

    def read_only_error(self) -> ReadOnly:
        """Return the error for a write to a read-only engine."""
        return ReadOnly(self._disk_full_message or self._stall_message)

    def raise_not_running(self) -> None:
        """Raise the error for a call to an engine that is not running.

        Raises:
            ShuttingDown: The engine is closed.
            OSError: The engine stopped after an earlier error.
        """
        if self._failure is not None:
            message = f"the engine stopped at an earlier error ({self._failure.strerror}): restart the process"
            raise OSError(self._failure.errno, message)
        raise ShuttingDown("the engine is closed: open it again")

    def stall(self, is_stalled: bool) -> None:
        """Begin or end a write stall.

        Writes are rejected during a stall, because unflushed memtables use too much memory.
        """
        if is_stalled and not self._stall_message:
            logger.error("the engine is read-only from LSN %d on: %s", self.applied_lsn, _STALL_MESSAGE)
        self._stall_message = _STALL_MESSAGE if is_stalled else ""
        self.read_only = bool(self._disk_full_message or self._stall_message)

    def handle_write_error(self, error: OSError) -> None:
        """Make the engine read-only if ``error`` means that the disk is full.

        Raises:
            OSError: ``error`` has another cause. The engine has stopped.
        """
        if not is_out_of_space(error):
            self.stop(error)
            raise error
        if not self._disk_full_message:
            logger.error("the engine is read-only from LSN %d on: %s", self.last_lsn, error)
        self.measure_space(self._stored_bytes + self._unmeasured_bytes)
        self._disk_full_message = space_error_message(error, self.reserve)
        self.reserve.is_exhausted = is_disk_full(error)
        self.read_only = True
        self._probe_at = self._clock() + _PROBE_SECONDS

    def probe_free_space(self, has_space: Callable[[], bool]) -> None:
        """Accept writes again if a full disk has regained free space.

        The check runs at most once per second. Rejected writes are not retried.
        """
        if not self._disk_full_message or self._clock() < self._probe_at:
            return
        self._probe_at = self._clock() + _PROBE_SECONDS
        if has_space():
            self._disk_full_message, self.reserve.is_exhausted = "", False
            self.read_only = bool(self._stall_message)
            logger.warning("the disk has free space again")

    @property
    def is_space_low(self) -> bool:
        """Whether optional files must be deleted. A quota shows only as a failed write."""
        return self.reserve.is_low or bool(self._disk_full_message)

    def record_written(self, size_bytes: int) -> None:
        """Count bytes that were appended to the log, and measure the free space if that is due."""
        self._unmeasured_bytes += size_bytes
        if self._unmeasured_bytes >= self._measure_at_bytes:
            self.measure_space(self._stored_bytes + self._unmeasured_bytes)

    def measure_space(self, stored_bytes: int) -> None:
        """Update the disk reserve. ``stored_bytes`` is the size of the engine's files."""
        self._stored_bytes, self._unmeasured_bytes = stored_bytes, 0
        if self._measured_disk is None or (free_bytes := self._measured_disk.free_bytes()) is None:
            return
        reserve, was_reached = self.reserve, self.reserve.is_reached
        reserve.update(free_bytes, stored_bytes)
        reserve.flush_bytes, reserve.unapplied_bytes = self.count_pending_bytes() if reserve.is_low else (0, 0)
        self._measure_at_bytes = min(_MEASURE_BYTES, reserve.size_bytes // _MEASUREMENTS_PER_RESERVE)
        if abs(reserve.size_bytes - self._fitted_bytes) > self._fitted_bytes // 8:
            self.options, self._fitted_bytes = self._configured_options.fitted(reserve.size_bytes), reserve.size_bytes
        if was_reached and not reserve.is_reached:
            logger.warning("the disk has room for new data again")

    def stop(self, error: OSError) -> None:
        """Stop the engine after a fatal error. It rejects all calls until the process is restarted."""
        self.running = False
        self._failure = error
        logger.critical("the disk failed, the process must exit: %s", error)

    def stopping_on_error(self) -> StopOnError:
        """Return a context manager that stops the engine permanently if its block raises ``OSError``."""
        return StopOnError(self)

    def is_sync_due(self) -> bool:
        """Return whether the durability setting requires this commit to fsync."""
        if self.options.sync == "interval":
            return (self._clock() - self._synced_at) * 1000 >= self.options.interval_ms
        return self.options.sync == "batch"

    def sync_with(self, sync: Callable[[], None]) -> None:
        """Call ``sync`` to make all written batches durable, and record its duration.

        Raises:
            OSError: The fsync failed. This is fatal, because it is unknown which batches are durable.
        """
        started_at = self._clock()
        with self.stopping_on_error():
            sync()
        self.record_sync(started_at)

    def record_sync(self, started_at: float) -> None:
        """Record that an fsync has made all written batches durable. ``started_at`` is the fsync's start time."""
        assert self.synced_lsn <= self.last_lsn, "only written batches are synced"
        self.synced_lsn = self.durable_lsn = self.last_lsn
        self._synced_at = now = self._clock()
        self._last_sync_s = now - started_at
        self._sync_count += 1
        if self._on_sync is not None:
            self._on_sync(self._last_sync_s)

    def stats(self) -> dict[str, int]:
        """Return gauges and counters. Times are in microseconds, and ``read_only`` is 0 or 1."""
        return {
            "applied_lsn": self.applied_lsn,
            "durable_lsn": self.durable_lsn,
            "synced_lsn": self.synced_lsn,
            "queued_batches": self.applied_lsn - self.last_lsn,
            "commits": self._commit_count,
            "syncs": self._sync_count,
            "synced_batches": self.synced_lsn - self.recovered_lsn,
            "last_sync_us": round(self._last_sync_s * 1e6),
            "failed_batches": self._failed_batches,
            "read_only": int(self.read_only or self.reserve.reports_full),
            "disk_reserve_bytes": self.reserve.size_bytes,
        }
