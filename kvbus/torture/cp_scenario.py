"""The phases of a CP run: the workload under faults, the recovery, the final reads and the checks."""

from __future__ import annotations

from random import Random

from kvbus.sim.world import World
from kvbus.testing.availability import availability
from kvbus.testing.convergence import digests_converged
from kvbus.testing.history import History, Kind
from kvbus.testing.linearizability import linearizability
from kvbus.testing.revisions import growing_revisions
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks import invariants
from kvbus.torture.checks.availability import AvailabilityRecorder
from kvbus.torture.checks.raft_invariants import RaftInvariants
from kvbus.torture.fault_injector import FaultInjector
from kvbus.torture.plan import Plan
from kvbus.torture.workloads.registers import CLIENT_TIMEOUT_SECONDS, RegisterClient
from kvbus.torture.workloads.watcher import WATCHED_SEEDS, Watcher

_EXPECTED_ERRORS = (*invariants.FAULT_ERRORS, "conflict")
_ELECTION_SECONDS = 5.0
"""The time after a fault during which a majority may still have no leader."""
_REPAIR_SECONDS = 10.0


class MajorityRecorder(AvailabilityRecorder):
    """A recorder for CP runs.

    It requires an answer once a majority of the key's Raft group has been stable for long enough.
    """

    def relevant_nodes(self, key: str) -> list[str]:
        """Return the members of the key's Raft group, including witnesses."""
        return self._world.voters("default", key.encode())

    def must_answer(self, node: str, owners: list[str], op: Kind, key: str) -> bool:
        """Return whether ``node`` is connected to a stable majority."""
        return self._injector.has_stable_majority(node, owners, _ELECTION_SECONDS)


class CpScenario:
    """One run of a CP plan."""

    def __init__(self, plan: Plan, world: World) -> None:
        self._plan = plan
        self._world = world
        self._injector = FaultInjector(world)
        header = {"seed": plan.seed, "mode": plan.mode, "theme": plan.theme}
        self.recorder = MajorityRecorder(world, self._injector, header)
        self._raft_invariants = RaftInvariants(world)
        self._clients = [
            RegisterClient(
                number, name, world.open_plain_client(name), Random(f"client {plan.seed} {number}"), world.timeline,
                self.recorder, plan.keys,
            )
            for number, name in enumerate(world.names)
        ]  # fmt: skip
        self._digests: dict[str, dict[int, str]] = {}
        self._watcher: Watcher | None = None

    def history(self) -> History:
        """Return the recorded operations."""
        return self.recorder.history()

    def run(self) -> None:
        """Run the plan up to and including the final reads."""
        world, plan, timeline = self._world, self._plan, self._world.timeline
        world.settle()
        if plan.seed % WATCHED_SEEDS == 0:
            self._watcher = Watcher(world, plan.mode)
        timeline.run(_ELECTION_SECONDS)
        self._injector.schedule(plan.faults)
        for client in self._clients:
            client.work(plan.seconds, plan.rate)
        timeline.run(plan.seconds + 2 * CLIENT_TIMEOUT_SECONDS)
        self._injector.heal_all()
        world.settle()
        self._injector.finish_rebalancing()
        timeline.run(_REPAIR_SECONDS)
        keys = sorted({operation.key for operation in self.recorder.history().operations})
        for client in self._clients:
            for key in keys:
                client.get(key, final=True)
        timeline.run(CLIENT_TIMEOUT_SECONDS)
        self._clients[0].scan(keys)
        timeline.run(_REPAIR_SECONDS, until=lambda: not self.recorder.in_flight_count)
        self._digests = world.digests("default")

    def verdicts(self) -> tuple[Verdict, ...]:
        """Run the checkers."""
        history = self.recorder.history()
        operations = history.operations
        final = History(tuple(each for each in operations if each.final))
        return (
            invariants.started(self._world, self._injector),
            invariants.answered(operations, CLIENT_TIMEOUT_SECONDS + 0.01),
            invariants.expected_errors(operations, _EXPECTED_ERRORS),
            linearizability(history),
            growing_revisions(history),
            *self._raft_invariants.verdicts(),
            invariants.settled(self._world),
            self.recorder.verdict(),
            availability(final, at_least=1.0),
            digests_converged(self._digests),
            *([self._watcher.verdict()] if self._watcher is not None else []),
        )
