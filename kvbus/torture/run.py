"""Runs one plan: builds the simulated cluster, runs the clients under faults, and checks the history."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from random import Random

from kvbus.client.machine.state_machine import MARGIN_SECONDS, SWEEP_SECONDS
from kvbus.core.keyspace import Keyspace
from kvbus.ports.mode import Limits
from kvbus.sim.client import ClientShell
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.history import History
from kvbus.testing.lost_writes import lost_writes
from kvbus.testing.verdict import Verdict
from kvbus.testing.visibility import visibility
from kvbus.torture.checks import invariants
from kvbus.torture.checks.availability import ReachRecorder
from kvbus.torture.checks.ledger import Ledger
from kvbus.torture.cp_scenario import RegisterScene
from kvbus.torture.fault_injector import Trouble
from kvbus.torture.plan import SWARM, Plan
from kvbus.torture.swarm.scenario import SwarmScene, swarm_keyspaces
from kvbus.torture.workloads.script import Runner, Script
from kvbus.torture.workloads.sets import DEADLINE_MS, FIRM_KEYS, Habits, Shopper
from kvbus.torture.workloads.watcher import WATCHED_SEEDS, Watcher

_LAST_ANSWERS_SECONDS = DEADLINE_MS / 1000 + 1.0
_REPAIR_SECONDS = 10.0
_READING_SECONDS = 60.0
_GRACE_SECONDS = 4.0
"""The tombstone grace period. It is short so that tombstone garbage collection runs during the faults."""
_FAR_BYTES_S = 256 << 10
"""The bandwidth limit for repairs between data centres. It is low so that repairs are sometimes throttled."""
_SIBLINGS = 4
"""The sibling limit. It is low enough that some puts are rejected, while most still succeed."""
_HONEST_ERRORS = (
    "timeout",
    "no_quorum",
    "unreachable",
    "read_only",
    "shutting_down",
    "overloaded",
    "too_many_siblings",
)
# An add consists of a read and a write. After each deadline, the client waits briefly for the node's own reply.
_LATEST_ANSWER_SECONDS = 2 * (DEADLINE_MS / 1000 + MARGIN_SECONDS + 2 * SWEEP_SECONDS)

GAPS: Mapping[str, Mapping[str, str]] = {}
"""The known gaps: for each mode, the checkers that it is not required to pass in this version, with the reasons."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Result:
    """The result of one run. Equal plans have the same ``trace_hash`` on every machine and Python version."""

    plan: Plan
    verdicts: tuple[Verdict, ...]
    trace_hash: str
    virtual_seconds: float
    operations: int
    history: History

    def failed(self) -> list[Verdict]:
        """Return the verdicts that did not pass, except for the known gaps of the mode."""
        gaps = GAPS.get(self.plan.mode, {})
        return [verdict for verdict in self.verdicts if not verdict.passed and verdict.checker not in gaps]


def run_plan(plan: Plan, *, watch: Callable[[World], object] = lambda world: None) -> Result:
    """Run a plan and check the result. ``watch`` receives the simulated cluster before the run starts."""
    is_swarm = plan.theme == SWARM
    world = World(
        plan.nodes, seed=plan.seed, replicas=plan.replicas, partitions=plan.partitions,
        raft_groups=min(plan.raft_groups, plan.partitions), grows=is_swarm,
        keyspaces=swarm_keyspaces(plan) if is_swarm else {"default": _keyspace(plan)},
        limits=Limits() if is_swarm else _limits(plan), tombstone_grace_seconds=_GRACE_SECONDS, sites=plan.laid_out(),
        repair_far_bytes_s=_FAR_BYTES_S,
    )  # fmt: skip
    watch(world)
    scene = (SwarmScene if is_swarm else RegisterScene if plan.mode == "cp" else _Scene)(plan, world)
    try:
        scene.play()
        verdicts = scene.verdicts()
    except Exception:
        verdicts = (Verdict(checker="machine", ok=False, reason=traceback.format_exc(), judged=1),)
    history = scene.history()
    return Result(
        plan=plan, verdicts=verdicts, trace_hash=world.trace.hexdigest(), virtual_seconds=world.timeline.now,
        operations=len(history.operations), history=history,
    )  # fmt: skip


def _keyspace(plan: Plan) -> Keyspace:
    quorum = plan.replicas // 2 + 1
    return Keyspace(name="default", mode=plan.mode, n=plan.replicas, r=quorum, w=quorum)


def _limits(plan: Plan) -> Limits:
    # If a put arrives twice, the duplicate may be refused, and its reply would claim that nothing was stored.
    return Limits() if plan.doubles else Limits(siblings=_SIBLINGS)


def _chooses(client: int) -> bool:
    """Return whether a client routes requests to the replicas itself. The other clients use only their own node."""
    return client % 3 == 2


class _Scene:
    """The phases of an AP run: the workload under faults, the recovery and the final reads."""

    def __init__(self, plan: Plan, world: World) -> None:
        self._plan = plan
        self._world = world
        self._trouble = Trouble(world)
        self.recorder = ReachRecorder(world, self._trouble, {"seed": plan.seed, "mode": plan.mode, "theme": plan.theme})
        self._ledger = Ledger()
        self._shoppers = [self._shopper(number, name) for number, name in enumerate(world.names)]
        self._shells = [self._shell(number, name) for number, name in enumerate(world.names)]
        self._played = self._read_all = 0
        self._digests: dict[str, dict[int, str]] = {}
        self._watcher: Watcher | None = None

    def history(self) -> History:
        """Return the recorded operations."""
        return self.recorder.history()

    def play(self) -> None:
        """Run the plan up to and including the final reads."""
        world, plan = self._world, self._plan
        world.settle()
        if plan.seed % WATCHED_SEEDS == 0:
            self._watcher = Watcher(world, plan.mode)
        self._trouble.plan(plan.faults)
        for shopper, shell in zip(self._shoppers, self._shells, strict=True):
            Runner(world.timeline, shell, shopper.shop(plan.seconds, plan.rate))
        world.timeline.run(plan.seconds + _LAST_ANSWERS_SECONDS)
        self._trouble.fix()
        world.settle()
        self._trouble.end_moves()
        world.timeline.run(_REPAIR_SECONDS)
        keys = sorted({operation.key for operation in self.recorder.history().operations})
        # Take the digests first, because the final reads may trigger read repair.
        self._digests = self._world.digests("default")
        self._played = self._count()
        whole = {"r": plan.replicas}
        self._read([self._reading(self._shoppers[0], keys, whole)])
        self._read([self._shoppers[0].scan(keys, **whole)])
        self._read_all = self._count()
        self._read([self._reading(shopper, keys, {}) for shopper in self._shoppers])

    def verdicts(self) -> tuple[Verdict, ...]:
        """Run the checkers."""
        operations = self.recorder.history().operations
        durable = History(operations[: self._read_all])
        usual = History(operations[: self._played] + operations[self._read_all :])
        met = self._met_quorums()
        visible = [visibility(met)] if any(each.op == "read" for each in met.operations) else []
        return (
            invariants.started(self._world, self._trouble),
            invariants.answered(operations, _LATEST_ANSWER_SECONDS),
            invariants.honest(operations, _HONEST_ERRORS),
            replace(lost_writes(durable), checker="durable"),
            *visible,
            *self._ledger.verdicts(doubled=self._plan.doubles),
            invariants.settled(self._world),
            self.recorder.reach(),
            replace(lost_writes(usual), checker="lost_writes"),
            digests_converged(self._digests),
            *([self._watcher.verdict()] if self._watcher is not None else []),
        )

    def _met_quorums(self) -> History:
        """Return the operations whose quorums overlapped, because they were strict or the reply was not degraded."""
        operations = self.recorder.history().operations[: self._played]
        removed = {each.element for each in operations if each.op == "remove"}
        return History(
            tuple(
                each
                for each in operations
                if (each.key.startswith(FIRM_KEYS) or not each.degraded) and each.element not in removed
            )
        )

    def _read(self, scripts: list[Script]) -> None:
        for shell, script in zip(self._shells, scripts, strict=False):
            Runner(self._world.timeline, shell, script)
        self._world.timeline.run(_READING_SECONDS, until=lambda: not self.recorder.open_count)

    @staticmethod
    def _reading(shopper: Shopper, keys: list[str], demand: dict[str, int]) -> Script:
        for key in keys:
            yield from shopper.read(key, final=True, **demand)

    def _count(self) -> int:
        return len(self.recorder.history().operations)

    def _shopper(self, number: int, name: str) -> Shopper:
        plan = self._plan
        habits = Habits(keys=plan.keys, quorum=plan.replicas // 2 + 1, replicas=plan.replicas, doubled=plan.doubles)
        rng = Random(f"client {plan.seed} {number}")
        node = None if _chooses(number) else name
        return Shopper(number, node, rng, self._world.timeline, self.recorder, self._ledger, habits)

    def _shell(self, number: int, name: str) -> ClientShell:
        if _chooses(number):
            return self._world.open_shell(routing="topology", beside=name)
        return self._world.open_shell(name, beside=name)
