"""The clients of a liveness run. They put, get, scan, watch and lock, and record how each attempt ends."""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple, cast

from kvbus.client.api.lease import Lease, LockSettings
from kvbus.client.api.lock_waiters import WaitQueues
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import default_params
from kvbus.client.api.procedures import Caller, Pause, Procedure
from kvbus.client.api.watch import Watch
from kvbus.client.failures import LockTimeout
from kvbus.client.replies import Outcome
from kvbus.errors import ClientError
from kvbus.sim.client import ClientShell
from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.testing.recorder import Recorder
from kvbus.torture.plan import Plan
from kvbus.torture.swarm.session import outcome_of
from kvbus.torture.workloads.script import Runner, Script, ScriptOperation

_DEADLINE_MS = 5000
DEGRADED = "degraded"
PREFIX = b"item/"
CLIENTS_END = -2
"""The network endpoint whose links the routing clients share."""
_ROUTING_CLIENTS = 3
_NEW_CLIENT_SHARE = 0.25
"""The share of the routed puts for which a client is opened, as a script opens one."""
_CONNECT_SECONDS = 0.3
_LOCK_TTL_MS, _LOCK_INTERVAL_SECONDS = 10_000, 2.0


class Attempt(NamedTuple):
    """One use of the cluster. ``key`` is empty if it concerns all partitions, and ``error`` if it succeeded.

    ``node`` is the member that received the request, and is empty if a routing client chose the member.
    """

    checker: str
    keyspace: str
    key: bytes
    start: float
    end: float
    error: str
    op: str
    node: str = ""

    def describe(self) -> str:
        result = self.error or f"it took {self.end - self.start:.3f} s"
        route = f" through {self.node}" if self.node else ""
        return f"{self.keyspace}/{self.key.decode()}: {self.op}{route} at {self.start:.3f} s: {result}"


class Clients:
    """Raw clients of the members that ``healthy`` returns, and routing clients that also reach the faulty member.

    Attributes:
        written_at: The time at which each put reached its quorum, by keyspace and key. Every put uses a new key.
        value_bytes: The size to which values are padded.
    """

    def __init__(self, plan: Plan, world: World, healthy: Callable[[], list[str]]) -> None:
        self._plan, self._world, self._timeline, self._healthy = plan, world, world.timeline, healthy
        self._rng = Random(f"liveness clients {plan.seed}")
        self._shells = [self._open_shell() for _ in range(_ROUTING_CLIENTS)]
        self._connections: dict[str, PlainClient] = {}
        self._connected_at: dict[str, float] = {}
        self._attempts: list[Attempt] = []
        self._watched_at: dict[tuple[str, bytes | None], float] = {}
        self.recorder = Recorder({"seed": plan.seed, "mode": plan.mode, "theme": plan.theme})
        self.written_at: dict[str, dict[bytes, float]] = {}
        self._in_flight = self._key_count = self.value_bytes = 0

    def _open_shell(self) -> ClientShell:
        shell = self._world.open_shell(routing="topology")
        self._world.network.colocate(shell.end, CLIENTS_END)
        return shell

    def start(self, keyspace: str, mode: str) -> None:
        """Use a keyspace until the plan's ``seconds`` have passed."""
        self.written_at[keyspace] = {}
        self._send_requests(keyspace, self._plan.seconds)
        self._watch(keyspace)
        if mode == "cp" and not any(fault.kind == "switch" for fault in self._plan.faults):
            Runner(self._timeline, self._shells[0], self._take_locks(keyspace))

    def finish(self, since: float) -> list[Attempt]:
        """Wait for the attempts that began after ``since``, and return them.

        A watch makes one attempt for each put, which lasts until the watch delivers the key.
        """
        self._timeline.poll(2 * _DEADLINE_MS / 1000, lambda: not self._in_flight)
        # A slow delivery is judged by its duration, so it must not pass for one that never happens.
        keys = [(keyspace, key) for keyspace, times in self.written_at.items() for key in times]
        self._timeline.poll(_DEADLINE_MS / 1000, lambda: all(each in self._watched_at for each in keys))
        watches = [
            Attempt("watches", keyspace, key, at, self._watched_at.get((keyspace, key), inf), "", "watch")
            for keyspace, times in self.written_at.items()
            for key, at in times.items()
        ]
        return [each for each in self._attempts + watches if each.start >= since]

    def resume(self, seconds: float) -> list[Attempt]:
        """Send requests again for ``seconds``, and return their attempts."""
        start = self._timeline.now
        for keyspace in self.written_at:
            self._send_requests(keyspace, start + seconds)
        self._timeline.run(seconds)
        return self.finish(start)

    def _send_requests(self, keyspace: str, end: float) -> None:
        rng, now = self._rng, self._timeline.now
        if now >= end:
            return
        self._timeline.at(now + rng.expovariate(self._plan.rate / 2), partial(self._send_requests, keyspace, end))
        (op,) = rng.choices(("put", "get", "scan"), (6, 5, 1))
        self._key_count += 1
        key = b"" if op == "scan" else PREFIX + b"%d" % self._key_count
        if op == "get":
            key = rng.choice([*self.written_at[keyspace], key])
        witnesses = self._world.topology.names(self._world.topology.witnesses)
        nodes = [name for name in self._healthy() if name not in witnesses]
        for name in nodes:
            if name not in self._connections:
                self._connections[name] = self._world.open_plain_client(name)
                self._connected_at[name] = now + _CONNECT_SECONDS
        nodes = [name for name in nodes if now >= self._connected_at[name]]
        node = rng.choice(nodes) if nodes and rng.random() < 0.5 else ""
        finish = self._begin(op, keyspace, key, node)
        value = key.ljust(self.value_bytes) if op == "put" else None
        if not node:
            operation = ScriptOperation(op, default_params(keyspace, _DEADLINE_MS), key or None, value)
            operation.resume = lambda outcome: finish(_error_of_outcome(outcome))
            is_new = self._plan.new_clients and op == "put" and rng.random() < _NEW_CLIENT_SHARE
            (self._call_once if is_new else rng.choice(self._shells).submit)(operation)
        else:
            fields: dict[str, Fields] = {"put": {"key": key, "value": value}, "get": {"key": key}, "scan": {}}
            request = {"op": op, "ks": keyspace, "deadline_ms": _DEADLINE_MS, **fields[op]}
            self._connections[node].ask(request, lambda reply: finish(_error_of(reply)), patience=_DEADLINE_MS / 1000)

    def _call_once(self, operation: ScriptOperation) -> None:
        """Open a client for one operation."""
        shell, resume = self._open_shell(), operation.resume

        def close(outcome: Outcome) -> None:
            self._timeline.at(self._timeline.now, shell.close)
            resume(outcome)

        operation.resume = close
        shell.submit(operation)

    def _begin(self, op: str, keyspace: str, key: bytes, node: str) -> Callable[[str], None]:
        """Record the start of a request, and return the function that receives its error."""
        start, checker = self._timeline.now, "scans" if op == "scan" else "members" if node else "clients"
        number = self.recorder.begin(start, 0, "add", keyspace, element=key.decode()) if op == "put" else None
        self._in_flight += 1

        def finish(error: str) -> None:
            now = self._timeline.now
            self._in_flight -= 1
            self._attempts.append(Attempt(checker, keyspace, key, start, now, error, op, node))
            if number is not None:
                # A degraded write may be lost with the faulty member.
                self.recorder.end(number, now, "unknown" if error else "ok")
                if not error:
                    self.written_at[keyspace][key] = now

        return finish

    def _watch(self, keyspace: str) -> None:
        """Watch a keyspace with a client that sends nothing else. A watch that cannot start is started again."""
        watch = Watch(default_params(keyspace, _DEADLINE_MS), PREFIX, keyspace, initial=True, beat_s=10.0)
        shell = self._open_shell()

        def receive() -> None:
            while watch.changes:
                self._watched_at.setdefault((keyspace, watch.changes.popleft().key), self._timeline.now)
            if watch.is_over and not watch.has_started:
                self._timeline.at(self._timeline.now + 0.5, partial(self._watch, keyspace))

        watch.listeners.append(receive)
        shell.machine.watches.add(watch)

    def _take_locks(self, keyspace: str) -> Script:
        while self._timeline.now < self._plan.seconds:
            yield self._hold_lock(keyspace, b"lock/%d" % self._timeline.now)
            yield _LOCK_INTERVAL_SECONDS

    def _hold_lock(self, keyspace: str, key: bytes) -> Script:
        """Acquire a lock and renew it until the workload ends. A lock that is older than the fault must survive it."""
        timeline, params = self._timeline, default_params(keyspace, _DEADLINE_MS)
        caller = Caller(
            ScriptOperation,
            params,
            WaitQueues(),
            lambda: timeline.now,
            self._rng.random,
            self._rng.randbytes,
        )
        lease = Lease(caller, LockSettings(key, b"", _LOCK_TTL_MS, _DEADLINE_MS, keyspace))
        procedure, description = lease.acquire(), "acquisition"
        while timeline.now < self._plan.seconds and not lease.loss:
            start = timeline.now
            self._in_flight += 1
            try:
                yield from _script_of(procedure)
            except (ClientError, LockTimeout) as error:
                lease.lose(str(error))
            self._in_flight -= 1
            self._attempts.append(Attempt("locks", keyspace, key, start, timeline.now, lease.loss or "", description))
            yield min(lease.seconds_to_renewal(), self._plan.seconds)
            procedure, description = lease.renew(), "renewal"


def _script_of(procedure: Procedure[None]) -> Script:
    outcomes = None
    while True:
        try:
            step = procedure.send(outcomes)
        except StopIteration:
            return
        outcomes = yield step.seconds if isinstance(step, Pause) else list(cast("Sequence[Operation]", step))


def _error_of(reply: Fields | None) -> str:
    return "no reply" if reply is None else outcome_of(reply)[1] or (DEGRADED if reply.get(DEGRADED) else "")


def _error_of_outcome(outcome: object) -> str:
    if isinstance(outcome, dict):
        return _error_of({"ok": True, **cast("Fields", outcome)})
    return outcome.code if isinstance(outcome, ClientError) else DEGRADED if getattr(outcome, DEGRADED) else ""
