"""The workload of the presets: one client per node, on that node's side of any network partition.

A preset has no fault that may destroy an acknowledged write, so these checks have none of the swarm's exemptions.
"""

from abc import ABC, abstractmethod
from dataclasses import replace
from random import Random

from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.history import History
from kvbus.testing.linearizability import linearizability
from kvbus.testing.lost_writes import lost_writes
from kvbus.testing.revisions import growing_revisions
from kvbus.testing.verdict import Verdict
from kvbus.testing.visibility import visibility
from kvbus.torture.checks import invariants
from kvbus.torture.checks.availability import ELECTION_SECONDS, STRICT_KEYS, AvailabilityRecorder, MajorityRecorder
from kvbus.torture.checks.ledger import Ledger
from kvbus.torture.checks.raft_invariants import RaftInvariants
from kvbus.torture.fault_injector import FaultInjector
from kvbus.torture.plan import Plan
from kvbus.torture.workloads.registers import CLIENT_TIMEOUT_SECONDS, RegisterClient
from kvbus.torture.workloads.script import Runner, Script
from kvbus.torture.workloads.sets import MAX_OPERATION_SECONDS, SetClient, SetSettings
from kvbus.torture.workloads.watcher import WATCHED_SEEDS, Watcher

_REPAIR_SECONDS = 10.0
_FINAL_READS_SECONDS = 60.0


class PresetClients(ABC):
    """The clients of a preset, and the checks that are common to all modes."""

    def __init__(self, plan: Plan, world: World, injector: FaultInjector, recorder: AvailabilityRecorder) -> None:
        self._plan, self._world, self._injector = plan, world, injector
        self.recorder = recorder
        self._watcher: Watcher | None = None
        self._state_verdicts: list[Verdict] = []

    def start(self) -> None:
        """Start the workload, which lasts for the plan's ``seconds`` from the time at which this method returns."""
        if self._plan.seed % WATCHED_SEEDS == 0:
            self._watcher = Watcher(self._world, self._plan.mode)
        self._work()

    def check_repair(self) -> None:
        """Give the healed cluster a fixed time to repair itself, read all keys, and check the state of the nodes.

        Call this before the nodes are restarted, which would hide a wrong cache entry or a stuck operation.
        """
        world = self._world
        world.timeline.run(_REPAIR_SECONDS)
        # Take the digests first, because the final reads may trigger read repair.
        self._state_verdicts.append(digests_converged(world.digests(DEFAULT_KEYSPACE)))
        self._read_through_every_node()
        self._state_verdicts += [invariants.started(world, self._injector), invariants.settled(world)]
        if self._watcher is not None:
            self._state_verdicts.append(self._watcher.verdict())

    @abstractmethod
    def read_all(self) -> None:
        """Read all keys with a scan, and wait for the result."""

    def verdicts(self) -> list[Verdict]:
        history = self.recorder.history()
        reads = invariants.final_reads(history.operations)
        return [*self._check_history(history), self.recorder.verdict(), reads, *self._state_verdicts]

    @abstractmethod
    def _work(self) -> None: ...

    @abstractmethod
    def _read_through_every_node(self) -> None: ...

    @abstractmethod
    def _check_history(self, history: History) -> list[Verdict]: ...

    def _keys(self) -> list[str]:
        return sorted({operation.key for operation in self.recorder.history().operations})

    def _await_replies(self) -> None:
        self._world.timeline.run(_FINAL_READS_SECONDS, until=lambda: not self.recorder.in_flight_count)


class SetClients(PresetClients):
    """The clients of an AP keyspace. Every third one routes its requests itself, and the others use only their node."""

    def __init__(self, plan: Plan, world: World, injector: FaultInjector) -> None:
        super().__init__(plan, world, injector, AvailabilityRecorder(world, injector))
        self._ledger = Ledger()
        settings = SetSettings(
            keys=plan.keys, quorum=plan.replicas // 2 + 1, replicas=plan.replicas,
            has_duplicates=plan.duplicates_messages,
        )  # fmt: skip
        nodes = [None if number % 3 == 2 else name for number, name in enumerate(world.names)]
        self._clients = [
            SetClient(
                number, node, Random(f"client {plan.seed} {number}"), world.timeline, self.recorder, self._ledger,
                settings,
            )
            for number, node in enumerate(nodes)
        ]  # fmt: skip
        self._shells = [
            world.open_shell(node, beside=name) if node else world.open_shell(routing="topology", beside=name)
            for node, name in zip(nodes, world.names, strict=True)
        ]
        # The positions in the history of the final reads that use the keyspace's read quorum.
        self._quorum_reads = range(0)

    def read_all(self) -> None:
        """Scan all replicas, and wait for the result."""
        self._read([self._clients[0].scan(self._keys(), r=self._plan.replicas)])

    def _work(self) -> None:
        for client, shell in zip(self._clients, self._shells, strict=True):
            Runner(self._world.timeline, shell, client.work(self._plan.seconds, self._plan.rate))

    def _read_through_every_node(self) -> None:
        keys = self._keys()
        self._read([_final_reads(self._clients[0], keys, r=self._plan.replicas)])
        self.read_all()
        first = len(self.recorder.history().operations)
        self._read([_final_reads(client, keys) for client in self._clients])
        self._quorum_reads = range(first, len(self.recorder.history().operations))

    def _read(self, scripts: list[Script]) -> None:
        for shell, script in zip(self._shells, scripts, strict=False):
            Runner(self._world.timeline, shell, script)
        self._await_replies()

    def _check_history(self, history: History) -> list[Verdict]:
        operations = history.operations
        workload = [each for each in operations if not each.final]
        with_full_reads = [each for at, each in enumerate(operations) if at not in self._quorum_reads]
        with_quorum_reads = workload + [operations[at] for at in self._quorum_reads]
        removed = {each.element for each in workload if each.op == "remove"}
        # The quorums of these operations overlap, because they were strict or the reply was not degraded.
        overlapping = [
            each
            for each in workload
            if (each.key.startswith(STRICT_KEYS) or not each.degraded) and each.element not in removed
        ]
        return [
            invariants.answered(operations, MAX_OPERATION_SECONDS),
            invariants.expected_errors(operations, (*invariants.FAULT_ERRORS, "too_many_siblings")),
            replace(lost_writes(History(tuple(with_full_reads))), checker="durable"),
            *([visibility(History(tuple(overlapping)))] if any(each.op == "read" for each in overlapping) else []),
            *self._ledger.verdicts(has_duplicates=self._plan.duplicates_messages),
            replace(lost_writes(History(tuple(with_quorum_reads))), checker="lost_writes"),
        ]


class RegisterClients(PresetClients):
    """The clients of a CP keyspace."""

    def __init__(self, plan: Plan, world: World, injector: FaultInjector) -> None:
        super().__init__(plan, world, injector, MajorityRecorder(world, injector))
        self._raft_invariants = RaftInvariants(world)
        self._clients = [
            RegisterClient(
                number, name, world.open_plain_client(name), Random(f"client {plan.seed} {number}"), world.timeline,
                self.recorder, plan.keys,
            )
            for number, name in enumerate(world.names)
        ]  # fmt: skip

    def read_all(self) -> None:
        """Scan the keyspace, and wait for the result."""
        self._clients[0].scan(self._keys())
        self._await_replies()

    def _work(self) -> None:
        # The recorder requires no answers until the first elections are certain to have ended.
        self._world.timeline.run(ELECTION_SECONDS)
        for client in self._clients:
            client.work(self._plan.seconds, self._plan.rate)

    def _read_through_every_node(self) -> None:
        keys = self._keys()
        for client in self._clients:
            for key in keys:
                client.get(key, final=True)
        self._await_replies()
        self.read_all()

    def _check_history(self, history: History) -> list[Verdict]:
        return [
            invariants.answered(history.operations, CLIENT_TIMEOUT_SECONDS + 0.01),
            invariants.expected_errors(history.operations, (*invariants.FAULT_ERRORS, "conflict")),
            linearizability(history),
            growing_revisions(history),
            *self._raft_invariants.verdicts(),
        ]


def _final_reads(client: SetClient, keys: list[str], **quorums: int) -> Script:
    for key in keys:
        yield from client.read(key, final=True, **quorums)
