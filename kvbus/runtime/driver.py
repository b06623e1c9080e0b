"""The event loop of a node: drain the sockets, step the state machine, perform its effects, commit, step again.

The fsync of the commit log runs in a thread. The node keeps stepping meanwhile, and all writes of those steps share the
next append and fsync.

The file descriptors are edge-triggered, so after a wake-up the driver processes ticks until no input is left. One such
series of ticks is a *turn*.
"""

import asyncio
from collections.abc import Callable
from math import inf
from time import monotonic, thread_time, time

from kvbus.core.tick import Effects, Tick, next_period
from kvbus.node.group_commit import GroupCommit
from kvbus.node.machine import Node
from kvbus.ports.engine import Engine, LendingEngine
from kvbus.runtime.disk.sync_thread import SyncThread
from kvbus.runtime.memory import process_reclaimer
from kvbus.runtime.transport.zmq_transport import ZmqTransport

_POLL_SECONDS = 0.1
_IDLE_POLL_SECONDS, _IDLE_AFTER_SECONDS = 1.0, 2.0
_TURN_SECONDS = 0.01
_TIMER_SECONDS = 0.001
"""Seconds added to each timer's delay.

uvloop counts whole milliseconds, so a timer could otherwise fire early and cause useless steps.
"""

Trace = Callable[[str, dict[str, object]], None]


class Driver:
    """Runs one node on one asyncio loop.

    The driver calls ``fatal`` once after an unrecoverable error, such as a failed fsync or a bug. The callback must
    exit the process or stop the driver.
    """

    def __init__(
        self,
        node: Node,
        transport: ZmqTransport,
        engine: Engine,
        syncer: SyncThread,
        *,
        trace: Trace,
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._node = node
        self._transport = transport
        self._syncer = syncer
        self._group_commit = GroupCommit(engine, node.modes, self._syncer)
        self._lender = engine if isinstance(engine, LendingEngine) else None
        self._trace = trace
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        # The time at which ``_timer`` fires, or infinity if there is no timer.
        self._timer_at = inf
        self._poll_timer: asyncio.TimerHandle | None = None
        self._stopped = False
        # True while a turn is scheduled. That turn will process all input that arrives in the meantime.
        self._turn_scheduled = False
        # The driver calls this when a keyspace mode (AP or CP) has just started and needs a periodic job scheduled. The
        # arguments are the job's name and its interval in seconds.
        self.on_new_job: Callable[[str, float], object] = lambda name, every: None
        self.lag_seconds = 0.0
        self._reclaimer = process_reclaimer()
        self._turns = 0
        # All steps share this object. A step clears the usual effects, and replaces the object after any other effect.
        self._effects = Effects()
        # The duration and the CPU time of the last step, which the next tick reports.
        self._step_seconds = self._step_cpu_seconds = 0.0
        # Reading the CPU time is a system call, so the driver reads it only while background work is in progress. For
        # the first step of such work, the duration is used as the CPU time.
        self._reads_cpu_until = 0.0
        # An idle node polls less often. ``_had_work`` is True if clients, the disk or peer links caused work since the
        # last periodic poll. ``_idle_at`` is the time from which the node will count as idle.
        self._had_work, self._idle_at, self._is_idle = True, 0.0, False

    def start(self) -> None:
        """Register the sockets with the event loop and start serving."""
        for descriptor in self._transport.data_descriptors():
            self._loop.add_reader(descriptor, self._turn)
        for descriptor in self._transport.control_descriptors():
            self._loop.add_reader(descriptor, self._poll_links)
        self._loop.add_reader(self._syncer.descriptor, self._on_sync_end)
        self._transport.set_wake_callback(self._set_timer)
        self._periodic_poll()

    def stop(self) -> None:
        """Stop serving. The driver sends nothing after this call, and a second call has no effect."""
        if self._stopped:
            return
        self._stopped = True
        for descriptor in (*self._transport.data_descriptors(), *self._transport.control_descriptors()):
            self._loop.remove_reader(descriptor)
        for handle in (self._timer, self._poll_timer):
            if handle is not None:
                handle.cancel()
        self._loop.remove_reader(self._syncer.descriptor)
        try:
            self._group_commit.close()
        except OSError as error:
            self._fatal(error)
        self._syncer.close()

    def run_job(self, job: str) -> None:
        """Run a periodic job by stepping the node with a tick that holds the job's name and any received gossip."""
        if self._stopped:
            return
        tick = Tick(monotonic(), int(time() * 1000))
        tick.jobs = [job]
        try:
            tick.gossip = self._transport.gossip()
            self._step(tick)
        except Exception as error:
            self._fatal(error)
            return
        self._finish_turn()

    def _finish_turn(self) -> None:
        """Process the input that the last step has left, if no descriptor will signal it."""
        if self._transport.has_pending_input:
            self._turn()

    def _turn(self) -> None:
        """Process ticks until no input is left.

        After a bounded time, yield to the event loop so that it can handle HTTP, peer links and signals.
        """
        if self._stopped or self._turn_scheduled:
            return
        transport, now = self._transport, monotonic()
        turn_deadline = now + _TURN_SECONDS
        try:
            while now < turn_deadline:
                tick = self._node.ticks.next(now, int(time() * 1000))
                transport.receive(tick)
                if tick.frames or tick.requests or tick.direct_gets or tick:
                    self._step(tick, turn_deadline)
                if not transport.has_pending_input:
                    return
                now = monotonic()
        except Exception as error:
            self._fatal(error)
            return
        self._turn_scheduled = True
        self._loop.call_soon(self._resume_turn)

    def _resume_turn(self) -> None:
        self._turn_scheduled = False
        self._turn()

    def _step(self, tick: Tick, turn_deadline: float = 0.0) -> None:
        """Step the node, and start the commit that the node requests. If the commit finishes quickly, step again.

        ``turn_deadline`` is a monotonic time. Before that time, input that arrives during a commit is added to the next
        step.
        """
        self._turns += 1
        group_commit, node = self._group_commit, self._node
        while True:
            if reason := group_commit.report(tick):
                self._trace("read_only", {"reason": reason})
            tick.previous_step_seconds = self._step_seconds
            tick.previous_step_cpu_seconds = self._step_cpu_seconds
            cpu_before = thread_time() if tick.now < self._reads_cpu_until else None
            node.step(tick, out := self._effects)
            if out.topology_changed:
                self._sync_links()
            if out.peer_frames:
                self._transport.send_peers(out.peer_frames)
                out.peer_frames = {}
            if not self._had_work and (out.replies or out.commit or out.topology_changed or out.fault_requests):
                self._note_work()
            if out.replies:
                self._transport.send_replies(out.replies)
                out.replies = []
            if out.traces or out.published or out.new_jobs or out.fault_requests or out.rebuild_finished:
                self._perform_rare_effects(out)
            if out.wake_at is not None and out.wake_at < self._timer_at:
                self._set_timer(out.wake_at)
            out.wake_at = None
            if is_committing := out.commit or tick.persisted is not None:
                if out.commit and group_commit.must_block:
                    group_commit.commit()
                else:
                    group_commit.begin(is_requested=out.commit, unhurried_lsn=out.unhurried_lsn)
                out.commit, out.unhurried_lsn = False, 0
            self._step_seconds = monotonic() - tick.now
            if node.pacer.step_slices:
                self._step_cpu_seconds = self._step_seconds if cpu_before is None else thread_time() - cpu_before
                self._reads_cpu_until = tick.now + _POLL_SECONDS
            if not (is_committing and (self._syncer.wait_briefly() or group_commit.has_result())):
                return
            if group_commit.may_delay_result():
                return
            tick = node.ticks.next(monotonic(), int(time() * 1000))
            if tick.now < turn_deadline:
                self._transport.receive(tick)

    def _on_sync_end(self) -> None:
        """Report a finished fsync to the node, unless a step has already done so."""
        self._syncer.clear_signal()
        try:
            if self._group_commit.may_delay_result():
                return
            if not self._group_commit.has_result():
                # A maintenance job may already have consumed the fsync's result. Batches that were queued during that
                # fsync still need a commit, so start one.
                self._group_commit.begin(is_requested=False)
                if not self._group_commit.has_result():
                    return
            self._step(self._node.ticks.next(monotonic(), int(time() * 1000)))
        except Exception as error:
            self._fatal(error)
            return
        self._finish_turn()

    def _sync_links(self) -> None:
        self._effects = Effects()
        self._transport.sync_links(self._loop.remove_reader)
        for descriptor in self._transport.control_descriptors():
            self._loop.add_reader(descriptor, self._poll_links)

    def _perform_rare_effects(self, out: Effects) -> None:
        transport, self._effects = self._transport, Effects()
        for name, every in out.new_jobs.items():
            self.on_new_job(name, every)
        for request in out.fault_requests:
            transport.handle_fault_request(request)
        for topic, frame in out.published:
            transport.publish(topic, frame)
        if out.rebuild_finished:
            transport.rebuild_finished()
        for event, fields in out.traces:
            self._trace(event, fields)

    def _set_timer(self, at: float) -> None:
        if at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = at
            seconds = at - monotonic()
            self._timer = self._loop.call_later(seconds + _TIMER_SECONDS if seconds > 0 else 0.0, self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, inf
        if self._stopped:
            return
        try:
            tick = self._node.ticks.next(monotonic(), int(time() * 1000))
            self._transport.receive(tick)
            self._step(tick)
        except Exception as error:
            self._fatal(error)
            return
        self._finish_turn()

    def _poll_links(self) -> None:
        """Process connection and handshake events, and run a tick immediately if a link has changed."""
        if self._stopped:
            return
        self._note_work()
        if self._transport.poll(monotonic()):
            self._turn()

    def _note_work(self) -> None:
        self._had_work = True
        if self._is_idle and self._poll_timer is not None:
            self._is_idle = False
            self._poll_timer.cancel()
            self._schedule_poll(monotonic())

    def _periodic_poll(self) -> None:
        """Poll all sockets, because a send may have consumed an edge-triggered notification.

        This runs ten times per second, or once per second while the node is idle.
        """
        if self._stopped:
            return
        now, self._is_idle = monotonic(), False
        self._node.metrics.fsync_wait_seconds = max(0.0, now - self._syncer.started_at)
        self._sync_when_due()
        if self._lender is not None:
            self._lender.lend_memory(flood_bytes := self._transport.flood_bytes(now))
            if flood_bytes:
                self._reclaimer.release_now()
        self._transport.poll(now)
        self._turn()
        self._reclaimer.poll(now, self._turns)
        if self._had_work or not self._transport.is_settled():
            self._had_work, self._idle_at = False, now + _IDLE_AFTER_SECONDS
        self._is_idle = now >= self._idle_at
        self._schedule_poll(now)

    def _schedule_poll(self, now: float) -> None:
        due_at = next_period(now, _IDLE_POLL_SECONDS if self._is_idle else _POLL_SECONDS)
        self._poll_timer = self._loop.call_later(due_at - monotonic(), self._on_poll_timer, due_at)

    def _sync_when_due(self) -> None:
        """Let the engine fsync earlier writes if their fsync is due.

        With ``sync = "interval"``, the next write normally triggers the fsync. This call is needed when no further
        write arrives.
        """
        try:
            self._group_commit.poll()
        except Exception as error:
            self._fatal(error)

    def _on_poll_timer(self, due_at: float) -> None:
        self.lag_seconds = max(0.0, monotonic() - due_at)
        self._periodic_poll()
