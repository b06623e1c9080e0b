"""Group commit, which lets many writes share one fsync. The runtime and the simulator both use this module.

At most one fsync of the commit log is in flight. The node keeps running steps meanwhile, and the writes of those steps
share the next fsync. If the engine or one of the modes does not support background fsyncs, each commit blocks the node
instead.
"""

from collections.abc import Mapping
from typing import Any, Protocol, cast

from kvbus.core.tick import Tick
from kvbus.core.types import Lsn
from kvbus.errors import ReadOnly
from kvbus.ports.background_sync import BackgroundSync, Rollback, Syncer
from kvbus.ports.engine import Engine
from kvbus.ports.mode import Mode
from kvbus.store.disk_reserve import reserve_of


class LogState(Protocol):
    """The optional ``log_state`` of an engine. It shows without any call that a step has nothing to report."""

    durable_lsn: Lsn
    rollback: Rollback | None


class GroupCommit:
    """Starts the commits that steps request, and reports their results in later ticks.

    Every method may raise ``OSError``, which is fatal. ``modes`` is shared with the node, which adds an item when it
    starts a new mode.
    """

    def __init__(self, engine: Engine, modes: Mapping[str, Mode], syncer: Syncer) -> None:
        self._engine, self._modes, self._syncer = engine, modes, syncer
        self._background = engine if isinstance(engine, BackgroundSync) and engine.use_syncer(syncer) else None
        self._reported_lsn = engine.durable_lsn
        # An engine that wraps or extends another one may have another notion of durability.
        self._log: LogState | None = None
        if "log_state" in vars(type(self._background)):
            self._log = cast("Any", engine).log_state
        # The ``Effects.unhurried_lsn`` of the latest step.
        self._unhurried_lsn = 0
        self._reserve, self._was_reserve_reached = reserve_of(engine), False
        # Whether the next tick must report a commit even if the durable LSN has not changed.
        self._is_report_due = False
        self._rollback: Rollback | None = None
        # Modes are added but never removed or replaced, so their count shows whether the cached flag is current.
        self._mode_count = 0
        self._has_blocking_mode = False

    def report(self, tick: Tick) -> str:
        """Add the results of finished commits to ``tick``. Call this before every step.

        Return the reason why an append failed or the node has begun to refuse new data, or an empty string.
        """
        self._unhurried_lsn = 0
        reason = ""
        if self._reserve.is_reached != self._was_reserve_reached:
            self._was_reserve_reached = self._reserve.is_reached
            reason = str(self._reserve.error()) if self._was_reserve_reached else ""
        if not self.has_result():
            return reason
        self._is_report_due = False
        if (rollback := self._rollback) is None:
            tick.persisted = self._reported_lsn = self._engine.durable_lsn
            return reason
        # A maintenance job may have reused the LSNs of rolled-back batches. The node must therefore learn of the
        # rollback before it learns of any later durable LSN.
        tick.persisted = self._reported_lsn = rollback.durable_lsn
        tick.append_failed, tick.is_routine, self._rollback = True, False, None
        return rollback.reason

    def has_result(self) -> bool:
        """Return whether there is a result to report, in which case the node needs a step."""
        if self._syncer.has_ended and self._background is not None:
            self._background.end_sync()
            self._is_report_due = True
        if (log := self._log) is not None and log.rollback is None:
            return self._is_report_due or log.durable_lsn != self._reported_lsn
        if self._background is None:
            return self._is_report_due
        if rollback := self._background.take_rollback():
            self._rollback, self._is_report_due = self._rollback or rollback, True
        return self._is_report_due or self._engine.durable_lsn != self._reported_lsn

    def may_delay_result(self) -> bool:
        """Return whether the fsync that has ended needs no step, because the response of a peer will cause one."""
        if not self._unhurried_lsn or not self.has_result() or self._rollback is not None:
            return False
        return self._reported_lsn + 1 == self._unhurried_lsn == self._engine.durable_lsn == self._engine.applied_lsn

    @property
    def must_block(self) -> bool:
        """Whether a requested commit needs :meth:`commit` instead of :meth:`begin`."""
        if self._background is None or self._background.needs_blocking_commit:
            return True
        if len(self._modes) != self._mode_count:
            self._mode_count = len(self._modes)
            self._has_blocking_mode = not all(mode.steps_during_commits for mode in self._modes.values())
        return self._has_blocking_mode

    def commit(self) -> None:
        """Commit all queued batches, and block until they are durable or rolled back."""
        self._is_report_due = True
        self._commit_or_roll_back()

    def _commit_or_roll_back(self) -> None:
        try:
            self._engine.commit()
        except ReadOnly as error:
            if self._background is None:
                self._rollback, self._is_report_due = Rollback(self._engine.durable_lsn, str(error)), True

    def begin(self, *, is_requested: bool, unhurried_lsn: int = 0) -> None:
        """Start the next fsync unless one is in flight.

        Call this after a step that requested a commit or was given the result of one.
        """
        if (engine := self._background) is not None:
            self._unhurried_lsn = unhurried_lsn
            engine.begin_commit()
            if is_requested and not engine.is_syncing:
                self._is_report_due = True

    def poll(self) -> None:
        """Let the engine do its periodic work, such as an fsync that is due or a check for free disk space."""
        if self._background is None:
            self._commit_or_roll_back()
        else:
            self._background.begin_commit(is_idle=True)

    def close(self) -> None:
        """Wait for the fsyncs in flight, and stop using the syncer."""
        engine, self._background, self._log = self._background, None, None
        if engine is not None:
            engine.use_syncer(None)
