"""One node's process in a world: it starts from its disk, turns, commits, pauses, stops and dies.

==========  ===============================  ==================================================================
state       ends with                        meaning
==========  ===============================  ==================================================================
down        ``start``                        no process; the disk holds what survived
up          ``stop``, ``kill``, an error     arrivals become ticks; a commit keeps it busy, and arrivals wait
paused      ``resume``, ``kill``             as SIGSTOP: arrivals wait, its clocks go on
stopping    the last answer, or 5 s          takes no new work; then its engine is closed and its lease handed on
==========  ===============================  ==================================================================
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from random import Random

from kvbus.config.loader import NodeConfig
from kvbus.core.jobs import Job
from kvbus.core.metrics import Metrics
from kvbus.core.node import STOP_JOB
from kvbus.core.request import Call, ClientOrigin
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.errors import ReadOnly, Unsupported
from kvbus.node.assembly import Assembly, assemble, has_keys
from kvbus.node.data_directory import DataDirectory, Join
from kvbus.plugins import engine_plugin, mode_plugin
from kvbus.ports.engine import Engine
from kvbus.ports.mode import ModePlugin
from kvbus.sim.arrivals import Arrivals
from kvbus.sim.clock import NodeClock
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.network import Connection
from kvbus.sim.timeline import Timeline
from kvbus.sim.trace import Trace
from kvbus.sim.worker import InlineWorker
from kvbus.wire.client_replies import encode_reply

_SYNC_SECONDS = (0.0001, 0.0006)
_UPTIME_SECONDS = (10.0, 1e6)
_DRAIN_SECONDS = 5.0
_DRAIN_STEP_SECONDS = 0.01
_SYNC_CHECK_SECONDS = 0.1
_TIMER_SECONDS = 1e-6

SendPeer = Callable[[NodeIndex, list[bytes]], object]
SendReply = Callable[[bytes, bytes], object]


class Process:
    """A member of a world. ``send_peer``, ``send_reply`` and ``publish`` carry what it sends; ``on_end`` hears its end,
    and ``on_renewed`` that it has learnt of other members.

    ``peers`` holds its own connections to the others, ``arrivals`` what waits for a tick. ``disk`` outlives each of its
    processes; ``ended_at`` is when the last one ended.
    """

    def __init__(
        self,
        config: NodeConfig,
        topology: Topology,
        timeline: Timeline,
        rng: Random,
        trace: Trace,
        *,
        send_peer: SendPeer,
        send_reply: SendReply,
        publish: Callable[[bytes, bytes], object],
        on_end: Callable[[bool], object],
        on_renewed: Callable[[], object],
        join: Join | None = None,
        find_mode: Callable[[str], ModePlugin] = mode_plugin,
    ) -> None:
        self.config = config
        self.index = topology.index[config.name]
        self.disk, self.clock = MemoryDisk(), NodeClock(timeline)
        self.clock.reboot(rng.uniform(*_UPTIME_SECONDS))
        self.usual_sync_seconds = self.sync_seconds = _SYNC_SECONDS
        self.peers: dict[NodeIndex, Connection] = {}
        self.topology = topology
        self._timeline, self._rng, self._trace = timeline, rng, trace
        self._send_peer, self._send_reply, self._publish = send_peer, send_reply, publish
        self._on_end, self._on_renewed = on_end, on_renewed
        self._find_mode, self._join = find_mode, join
        self._life: object | None = None
        self.is_paused = False
        self.ended_at = 0.0
        # Added to the wall clock from which a new or restored data directory derives its incarnation.
        self.waited_ms = 0

    @property
    def is_up(self) -> bool:
        """Say whether there is a process, paused or not."""
        return self._life is not None

    def start(self) -> None:
        """Start from the disk.

        Raises:
            ConfigError, CorruptionError: as a real node, which then ends at once.
        """
        try:
            self._start()
        except Exception:
            if self._life is not None:
                self._life = None
                self._worker.close()
                self.disk = self.disk.kill()
            raise

    def _start(self) -> None:
        config, disk = self.config, self.disk
        self.metrics = Metrics()
        self.directory = DataDirectory(
            disk,
            config,
            self._tell,
            wall_ms=self.clock.wall_ms() + self.waited_ms,
            mint=lambda: f"{self._rng.getrandbits(128):032x}",
            join=self._join,
        )
        self.topology = self.directory.topology
        life = self._life = object()
        self._worker = InlineWorker(self._timeline, self._rng, self._between_steps)
        self.engine: Engine = engine_plugin(config.engine)(
            disk, config.storage, worker=self._worker, clock=self.clock.monotonic
        )
        self.engine.when_full(partial(self._after, 0.0, partial(self._between_steps, self.engine.flush_due)))
        directory = self.directory
        spaces = directory.config.keyspaces
        directory.keep_modes(
            {name: keyspace.mode for name, keyspace in spaces.items()},
            lambda name: has_keys(self.engine, spaces[name], directory.config.partitions),
        )
        self.assembly: Assembly = assemble(
            directory.config, self.topology, directory.identity, self.engine, self.metrics,
            kept=directory.kept, save=directory.save_topology, find_mode=self._find_mode,
        )  # fmt: skip
        self.node = self.assembly.node
        self.arrivals = Arrivals(self.assembly.intake)
        self._is_busy = self._commit_ended = self.is_paused = False
        self._wake_at, self._missed_wake = inf, False
        # What waits until no commit is under way and the process runs.
        self._waiting: list[Callable[[], object]] = []
        self._falls: Callable[[], None] | None = None
        for job in self.assembly.jobs:
            self._plan_job(job, life)
        for name, every in self.assembly.step_jobs.items():
            self._plan_job(Job(name=name, every_seconds=every, run=partial(self._begin, name)), life)
        if config.storage.sync == "interval":
            self._plan_job(Job(name="sync", every_seconds=_SYNC_CHECK_SECONDS, run=self.engine.commit), life)

    def kill(self) -> None:
        """End the process as SIGKILL does: what it wrote stays, synced or not."""
        if self._life is not None:
            self._break_off()
            self.disk = self.disk.kill()
            self._end(says_goodbye=True)

    def lose_power(self) -> None:
        """End the process as a power cut does: of what it had not synced anything may be left."""
        if self._life is not None:
            self._break_off()
            self.disk = self.disk.crash(self._rng)
            self.clock.reboot(self._rng.uniform(*_UPTIME_SECONDS))
            self._end(says_goodbye=False)

    def fall_in_commit(self, *, loses_power: bool) -> None:
        """End in the middle of the next commit, as SIGKILL or a power cut may have it."""
        self._falls = self.lose_power if loses_power else self.kill

    def outlive_commits(self) -> None:
        """Take back what :meth:`fall_in_commit` ordered."""
        self._falls = None

    def stop(self) -> None:
        """Begin a clean stop: finish what is under way, then close the engine and hand the lease on."""
        if self._life is not None and not self.node.stopping:
            self.node.stopping = True
            self._begin(STOP_JOB)
            self._after(_DRAIN_STEP_SECONDS, partial(self._drain, self._timeline.now + _DRAIN_SECONDS))

    def tidy(self, order: str) -> None:
        """Have the engine ``flush`` or ``compact`` between two steps, or end its worker's process (``kill_worker``)."""
        if self._life is None or self.node.stopping:
            return
        if order == "kill_worker":
            self._worker.kill()
            return
        self._after(0.0, partial(self._between_steps, self.engine.flush if order == "flush" else self.engine.compact))

    @property
    def is_read_only(self) -> bool:
        """Say whether there is a process that takes no writes, because its disk is or was just full."""
        return self._life is not None and self.engine.read_only

    def pause(self) -> None:
        """Stop the process where it stands, as SIGSTOP does."""
        self.is_paused = self._life is not None

    def resume(self) -> None:
        """Let a paused process go on: all that came meanwhile is one tick."""
        if self.is_paused:
            self.is_paused = False
            if self._commit_ended:
                self._end_commit()
            self._go_on()

    def run_clock_at(self, rate: float) -> None:
        """Let the monotonic clock run at another rate from now on; a wake-up comes when it shows its time."""
        self.clock.run_at(rate)
        if self._life is not None and self._wake_at < inf:
            self._plan_wake(self._wake_at)

    def take_link(self, peer: NodeIndex, is_up: bool) -> None:
        """Take the word that the own connection to ``peer`` came or was lost."""
        if self._life is not None:
            self.arrivals.links.append((peer, is_up))
            self._arrived()

    def take_fence(self, reason: str) -> None:
        """Take a peer's word that this process is not its member."""
        self.arrivals.fences.append(reason)
        self._arrived()

    def take_hello(self, peer: NodeIndex) -> None:
        """Record that ``peer`` has connected to this process and has been accepted."""
        self.arrivals.reached_by.append(peer)
        self._arrived()

    def take_welcome(self, fills: bool) -> None:
        """Take a peer's word that it accepts this process, and whether its data directory replaces another one."""
        if self.assembly.handshake.welcomed(fills):
            self.remember_peers()
        self.arrivals.is_filling = self.assembly.handshake.filling

    def take_frames(self, peer: NodeIndex, frames: list[bytes]) -> None:
        """Take a peer's message."""
        if self._life is not None:
            self.arrivals.frames += [(peer, frame) for frame in frames]
            self._arrived()

    def take_requests(self, routing_id: bytes, bodies: list[bytes]) -> None:
        """Take requests that a client sent together."""
        if self._life is not None:
            self.arrivals.take_requests(routing_id, bodies)
            self._arrived()

    def remember_peers(self) -> None:
        """Write down whom the handshake has met, as the real node does."""
        self.directory.remember_peers(self.assembly.handshake)

    def _tell(self, event: str, fields: dict[str, object]) -> None:
        self._trace.tell(self._timeline.now, self.config.name, event, fields)

    def _go_on(self) -> None:
        """Do what had to wait: jobs, then what arrived, then a wake-up that is due."""
        waiting, self._waiting = self._waiting, []
        for act in waiting:
            if self._life is not None:
                self._between_steps(act)
        if self._life is not None:
            self._arrived()
            if self._missed_wake:
                self._woken(self._wake_at)

    def _arrived(self) -> None:
        if self.arrivals and not self._is_busy and not self.is_paused:
            tick = self._tick()
            for refused in self.arrivals.hand_over(tick):
                self._answer(refused)
            self._step(tick)

    def _tick(self) -> Tick:
        return Tick(*self.clock.read())

    def _step(self, tick: Tick) -> None:
        out = Effects()
        self.node.step(tick, out)
        self._trace.step(self.index, self._timeline.now, out)
        for peer, frames in out.peer_frames.items():
            self._send_peer(peer, frames)
        for topic, frame in out.published:
            self._publish(topic, frame)
        for call in out.replies:
            self._answer(call)
        for request in out.fault_requests:
            request.call.fail(Unsupported("a simulated node breaks nothing itself; ask its world"))
            self._answer(request.call)
        for name, every in out.new_jobs.items():
            self._plan_job(Job(name=name, every_seconds=every, run=partial(self._begin, name)), self._life)
        if out.is_renewed:
            self._on_renewed()
        if out.filled:
            self.assembly.handshake.filled()
            self.remember_peers()
        for event, fields in out.traces:
            self._tell(event, fields)
        if out.commit:
            self._is_busy = True
            self._after(self._rng.uniform(*self.sync_seconds), self._falls or self._end_commit)
        if out.wake_at is not None and out.wake_at < self._wake_at:
            self._wake_at = out.wake_at
            self._plan_wake(out.wake_at)

    def _plan_wake(self, due: float) -> None:
        # Timers fire a little late, never early: not even by a rounding between two clocks.
        wait = max(self.clock.instant_of(due) - self._timeline.now, 0.0) + _TIMER_SECONDS
        self._after(wait, partial(self._woken, due))

    def _woken(self, due: float) -> None:
        """Step without an arrival, unless an earlier wake-up has been here or a later turn will do it."""
        if due != self._wake_at or due == inf:
            return
        self._missed_wake = self._is_busy or self.is_paused
        if self._missed_wake:
            return
        if self.clock.monotonic() < due:
            # The clock runs slower than when this was planned.
            self._plan_wake(due)
            return
        self._wake_at = inf
        self._step(self._tick())

    def _end_commit(self) -> None:
        if self.is_paused:
            self._commit_ended = True
            return
        self._commit_ended = self._is_busy = False
        failed = False
        try:
            self.engine.commit()
        except ReadOnly:
            failed = True
        except OSError as error:
            self._fail(error)
            return
        done = self._tick()
        done.persisted, done.append_failed = self.engine.durable_lsn, failed
        for refused in self.arrivals.hand_over(done):
            self._answer(refused)
        self._step(done)
        self._go_on()

    def _answer(self, call: Call) -> None:
        body = encode_reply(call, self.config.limits.reply_bytes)
        self._trace.reply(body)
        origin = call.origin
        assert isinstance(origin, ClientOrigin)
        self._send_reply(origin.routing_id, body)

    def _begin(self, job: str) -> None:
        self.arrivals.jobs.append(job)
        self._arrived()

    def _plan_job(self, job: Job, life: object) -> None:
        def run() -> None:
            try:
                job.run()
            finally:
                self._after(job.every_seconds, again)

        def again() -> None:
            self._between_steps(run)

        self._after(job.every_seconds, again)

    def _between_steps(self, act: Callable[[], object]) -> None:
        """Act now, or as soon as no commit is under way and the process runs."""
        if self._is_busy or self.is_paused:
            self._waiting.append(act)
            return
        try:
            act()
        except ReadOnly as error:
            self._tell("job_failed", {"error": str(error)})
        except OSError as error:
            self._fail(error)

    def _drain(self, give_up: float) -> None:
        if self.is_paused or self._is_busy or (self.node.pending() and self._timeline.now < give_up):
            self._after(_DRAIN_STEP_SECONDS, partial(self._drain, give_up))
            return
        try:
            self.engine.close()
        except OSError as error:
            self._fail(error)
            return
        self.directory.hand_over(self.assembly)
        self.disk = self.disk.kill()
        self._end(says_goodbye=True)

    def _break_off(self) -> None:
        """Let the worker and a commit under way get as far as luck has it: to nothing, or to one of some steps."""
        # What the worker had done may have led to a commit, and a process dies once.
        is_over = self.disk.break_off(self._rng.randint(0, 12), self._worker.finish)
        if self._is_busy and (steps := self._rng.randint(0, 3)) and not is_over:
            self.disk.break_off(steps, self.engine.commit)

    def _fail(self, error: OSError) -> None:
        """End as the real process does after a failed sync: at once."""
        self._tell("fatal", {"error": str(error)})
        self.disk = self.disk.kill()
        self._end(says_goodbye=True)

    def _end(self, *, says_goodbye: bool) -> None:
        self._life = None
        self._worker.close()
        self.is_paused = False
        self.ended_at = self._timeline.now
        self._on_end(says_goodbye)

    def _after(self, seconds: float, act: Callable[[], object]) -> None:
        """Plan ``act`` for this process; it does not outlive it."""
        life = self._life
        self._timeline.at(self._timeline.now + seconds, lambda: act() if self._life is life else None)
