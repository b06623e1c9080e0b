"""The overload theme: a cluster with slow CPUs gets a spike of load, loses a node during the spike, and must recover.

It then meets a pool of writers with a second spike, a flood of scans, long links and slow storage workers.

Source: docs/internals/simulation.md, "Overload".
"""

from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random

from kvbus.client.machine.state_machine import MARGIN_SECONDS, SWEEP_SECONDS
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.metrics import Limit
from kvbus.sim.client import ClientShell
from kvbus.sim.network import BadLine
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.history import SET_KINDS, History
from kvbus.testing.linearizability import linearizability
from kvbus.testing.lost_writes import lost_writes
from kvbus.testing.recorder import Recorder
from kvbus.testing.revisions import growing_revisions
from kvbus.testing.verdict import Verdict
from kvbus.testing.visibility import visibility
from kvbus.torture.checks import invariants, overload
from kvbus.torture.checks.overload import DEADLINE_MS, Garbage, Period
from kvbus.torture.checks.raft_invariants import RaftInvariants
from kvbus.torture.nemesis import rounded
from kvbus.torture.plan import OVERLOAD, Fault, Plan
from kvbus.torture.swarm.operator import Operator
from kvbus.torture.workloads.registers import RegisterClient
from kvbus.torture.workloads.script import Runner
from kvbus.torture.workloads.sessions import Measurements, SessionClient
from kvbus.torture.workloads.sets import elements_of

OVERLOAD_GRACE_SECONDS = 1.0
"""The tombstone grace period. It is so short that the measured capacity includes the collection."""
_NORMAL_LOAD, _SPIKE_LOAD = 0.4, 4.0
"""The offered loads, as multiples of the measured capacity."""
_FAULT_SHARE = 0.2
"""The share of a plan's ``seconds`` for which the spike continues with faults."""
_WARM_UP_SECONDS = 2.5
"""The time that the queues and the collection get to adapt to a new load before it is measured."""
_MEASURED_SECONDS = 4.0
_RECOVERY_SECONDS = 16
_REPAIR_SECONDS = 10.0
_SATURATING_OPERATIONS = 16
_POOL_SECONDS = 0.8
"""The latency for which the pool of writers is sized. It is longer than the wait that an overloaded flow allows."""
_SCANS = 16
_LINK_DELAY_SECONDS, _BURST_BATCHES, _BURST_BATCH_KEYS = 0.125, 16, 8
_WORKER_SLOWDOWN, _BULK_BATCH_KEYS, _BULK_OPERATIONS = 10.0, 8, 48
_MAX_OPERATION_SECONDS = DEADLINE_MS / 1000 + MARGIN_SECONDS + 2 * SWEEP_SECONDS
_EXPECTED_ERRORS = ("timeout", "no_quorum", "unreachable", "read_only", "shutting_down", "overloaded", "conflict")


def draw_overload_plan(seed: int, *, mode: str, nodes: int, seconds: float) -> Plan:
    rng = Random(f"overload {seed} {mode} {nodes}")
    node = {"node": f"n{rng.randint(1, nodes)}"}
    down_at, up_at = sorted(rounded(rng.uniform(0.0, seconds * _FAULT_SHARE)) for _ in range(2))
    return Plan(
        seed=seed, theme=OVERLOAD, mode=mode, nodes=nodes, replicas=min(3, nodes), partitions=8, raft_groups=4,
        seconds=seconds, rate=3.0, keys=rng.choice((2, 4, 8, 8)),
        faults=(Fault(down_at, rng.choice(("stop", "kill", "lose_power")), node), Fault(up_at, "start", node)),
    )  # fmt: skip


class OverloadScenario:
    """One run of an overload plan.

    Each node has one light and one heavy client. As many further heavy clients choose their nodes themselves.
    """

    def __init__(self, plan: Plan, world: World) -> None:
        self._plan, self._world = plan, world
        self._operator = Operator(plan, world, on_keyspace=lambda name, mode: None)
        self._recorder = Recorder({"seed": plan.seed, "mode": plan.mode, "theme": plan.theme})
        self._client_numbers = count(len(world.names))
        self._heavy, self._light = Measurements(), Measurements()
        shells = [*map(world.open_shell, world.names), *(world.open_shell(routing="topology") for _ in world.names)]
        self._heavy_clients = [self._session_client(shell, plan.keys, self._heavy) for shell in shells]
        self._light_clients = [self._session_client(world.open_shell(name), 1, self._light) for name in world.names]
        self._raft_invariants = RaftInvariants(world) if plan.mode == "cp" else None
        self._register_clients = [
            RegisterClient(
                number, name, world.open_plain_client(name), Random(f"client {plan.seed} {number}"), world.timeline,
                self._recorder, keys=2,
            )
            for number, name in enumerate(world.names)
            if plan.mode == "cp"
        ]  # fmt: skip
        self._load_verdicts: tuple[Verdict, ...] = ()
        self._digests: dict[str, dict[int, str]] = {}

    def history(self) -> History:
        return self._recorder.history()

    def run(self) -> None:
        """Run the plan up to and including the final reads."""
        world, plan = self._world, self._plan
        world.settle()
        world.timeline.run(_WARM_UP_SECONDS)
        capacity = self._measure_capacity()
        normal_rate, spike_rate = _NORMAL_LOAD * capacity, _SPIKE_LOAD * capacity

        self._offer(normal_rate, _WARM_UP_SECONDS)
        before = self._offer(normal_rate, _MEASURED_SECONDS)

        self._offer(spike_rate, _WARM_UP_SECONDS)
        garbage_before = self._count_garbage()
        # A collection takes up to seven seconds during the spike, so a shorter period would measure chance.
        spike = self._offer(spike_rate, 3 * _MEASURED_SECONDS)
        garbage_during = self._count_garbage()

        for fault in plan.faults:
            world.timeline.at(world.timeline.now + fault.at, partial(self._operator.apply, fault))
        self._offer(spike_rate, max([plan.seconds * _FAULT_SHARE, *(fault.at for fault in plan.faults)]))
        self._operator.heal()

        garbage_later: list[Garbage] = []
        for _ in range(_RECOVERY_SECONDS // 2):
            self._offer(normal_rate, 2.0)
            garbage_later.append(self._count_garbage())
        # In a shorter period, the batches of one brief queue would be enough to set the 90th percentile.
        after = self._offer(normal_rate, 3 * _MEASURED_SECONDS)
        self._load_verdicts = (
            overload.goodput(self._heavy.samples, spike, capacity),
            overload.fairness(self._light.samples, spike),
            overload.latency(self._heavy.samples, before, after),
            overload.backlog(garbage_before, garbage_during, [*garbage_later, self._count_garbage()]),
            *self._run_pool(capacity),
            self._run_scans(),
            self._run_burst_over_long_links(),
            *self._run_slow_storage(),
        )

        world.timeline.run(_REPAIR_SECONDS)
        self._digests = world.digests(DEFAULT_KEYSPACE)
        self._read_all_keys()

    def verdicts(self) -> tuple[Verdict, ...]:
        history = self.history()
        operations = history.operations
        removed = {each.key for each in operations if each.op == "remove"}
        verdicts = (
            *self._load_verdicts,
            invariants.started(self._world, self._operator.injector),
            invariants.answered(operations, _MAX_OPERATION_SECONDS),
            invariants.expected_errors(operations, _EXPECTED_ERRORS),
            replace(lost_writes(history), checker="durable"),
            visibility(History(tuple(each for each in operations if not each.degraded and each.key not in removed))),
            invariants.settled(self._world),
            digests_converged(self._digests),
        )
        if self._raft_invariants is None:
            return verdicts
        return (*verdicts, linearizability(history), growing_revisions(history), *self._raft_invariants.verdicts())

    def _measure_capacity(self) -> float:
        """Return the operations per second that the heavy clients complete in a closed loop."""
        seconds = _WARM_UP_SECONDS + _MEASURED_SECONDS
        for client in self._heavy_clients:
            client.saturate(seconds, _SATURATING_OPERATIONS)
        end = self._run_light_clients(seconds).end
        capacity = Period(end - _MEASURED_SECONDS, end).goodput(self._heavy.samples)
        assert capacity, "a cluster without faults completes operations"
        return capacity

    def _run_pool(self, capacity: float) -> list[Verdict]:
        """Check that a fixed pool of writers is refused during a spike on its connections, but not after the spike."""
        world, pool, keys = self._world, Measurements(), self._plan.keys
        spike_seconds = _WARM_UP_SECONDS + 1
        partitions = Counter(world.names[node] for owners in world.topology.owners for node in owners)
        mean = partitions.total() / len(world.names)
        for name in world.names:
            shell = world.open_shell(name)
            client, spiking = (self._session_client(shell, keys, each) for each in (pool, Measurements()))
            # A node with more partitions than the mean completes fewer operations of its own clients.
            operations = round(capacity * _POOL_SECONDS / len(world.names) * mean / max(mean, partitions[name]))
            client.saturate(spike_seconds + 2 * _MEASURED_SECONDS, operations, partial(client.puts, keys))
            spiking.offer(spike_seconds, _SPIKE_LOAD * capacity / len(world.names), partial(spiking.puts, keys))
        before = self._refusals()
        world.timeline.run(spike_seconds + _MEASURED_SECONDS)
        during = self._refusals()
        after = self._run_light_clients(_MEASURED_SECONDS)
        refusals = self._refusals() - during
        world.timeline.run(_MAX_OPERATION_SECONDS)
        return [
            overload.counted("pool", during - before, "refusals during the second spike", is_expected=True),
            overload.counted("pool", refusals, "refusals long after the second spike", is_expected=False),
            overload.served("pool", pool.samples, after),
        ]

    def _run_scans(self) -> Verdict:
        """Check that the light clients are served next to a client that keeps many scans in flight on each node."""
        for name in self._world.names:
            client = self._session_client(self._world.open_shell(name), 1, Measurements())
            client.saturate(_MEASURED_SECONDS, _SCANS, client.scan)
        period = self._run_light_clients(_MEASURED_SECONDS)
        self._world.timeline.run(_MAX_OPERATION_SECONDS)
        return overload.fairness(self._light.samples, period, "scans")

    def _run_burst_over_long_links(self) -> Verdict:
        """Check that an idle cluster with long round trips completes a burst of several windows."""
        world, burst = self._world, Measurements()
        world.rule([(a, b) for a in world.names for b in world.names if a != b], BadLine(delay=_LINK_DELAY_SECONDS))
        # The client connects first, because it would otherwise merge the waiting batches into one request.
        client = self._session_client(world.open_shell(world.names[0]), 1, burst)
        world.timeline.run(_WARM_UP_SECONDS)
        start = world.timeline.now
        for _ in range(_BURST_BATCHES):
            Runner(world.timeline, client.shell, client.puts(_BURST_BATCH_KEYS))
            world.timeline.run(0.001)
        world.timeline.run(_MAX_OPERATION_SECONDS)
        world.heal()
        return overload.served("burst", burst.samples, Period(start, world.timeline.now))

    def _run_slow_storage(self) -> list[Verdict]:
        """Check that slow storage workers delay a bulk writer, but neither its reads nor the light clients."""
        world, writes, reads = self._world, Measurements(), Measurements()
        for process in world.processes.values():
            process.slow_worker_down(_WORKER_SLOWDOWN)
        shell, seconds = world.open_shell(world.names[0]), _WARM_UP_SECONDS + _MEASURED_SECONDS
        writer, reader = self._session_client(shell, _BULK_BATCH_KEYS, writes), self._session_client(shell, 1, reads)
        writer.saturate(seconds, _BULK_OPERATIONS, writer.large_puts)
        reader.offer(seconds, self._plan.rate, reader.get)
        self._run_light_clients(_WARM_UP_SECONDS)
        period = self._run_light_clients(_MEASURED_SECONDS)
        delayed = world.processes[world.names[0]].metrics.limited_requests[Limit.STORAGE]
        for process in world.processes.values():
            process.slow_worker_down(1.0)
        return [
            overload.counted("storage", delayed, "requests that waited for the storage budget", is_expected=True),
            overload.served("storage", writes.samples, period),
            overload.served("reads", reads.samples, period),
            overload.reads(reads.samples, writes.samples, period),
            overload.fairness(self._light.samples, period, "storage"),
        ]

    def _refusals(self) -> int:
        return sum(process.metrics.shed_total for process in self._world.processes.values())

    def _offer(self, rate: float, seconds: float) -> Period:
        for client in self._heavy_clients:
            client.offer(seconds, rate / len(self._heavy_clients))
        return self._run_light_clients(seconds)

    def _run_light_clients(self, seconds: float) -> Period:
        timeline = self._world.timeline
        for client in self._light_clients:
            client.offer(seconds, self._plan.rate)
        for register_client in self._register_clients:
            register_client.work(seconds, self._plan.rate)
        timeline.run(seconds)
        return Period(timeline.now - seconds, timeline.now)

    def _count_garbage(self) -> Garbage:
        return overload.count_garbage(self._world, self._heavy.dead_at)

    def _read_all_keys(self) -> None:
        """Scan the keyspace, and record a final read of every set, including those whose put was refused."""
        stored = {entry.key.decode(): entry.values for entry in self._world.client().scan(with_values=True)}
        now = self._world.timeline.now
        for key in self.history().by_key(SET_KINDS):
            number = self._recorder.begin(now, 0, "read", key, final=True)
            self._recorder.end(number, now, "ok", found=elements_of(stored.get(key, [])))

    def _session_client(self, shell: ClientShell, batch_keys: int, measurements: Measurements) -> SessionClient:
        number = next(self._client_numbers)
        return SessionClient(
            number=number, batch_keys=batch_keys, shell=shell, rng=Random(f"client {self._plan.seed} {number}"),
            timeline=self._world.timeline, recorder=self._recorder, measurements=measurements,
        )  # fmt: skip
