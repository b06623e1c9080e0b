"""Runs one plan: builds the simulated cluster, runs the clients under faults, and checks the history."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from kvbus.client.machine.state_machine import MARGIN_SECONDS, SWEEP_SECONDS
from kvbus.core.keyspace import Keyspace
from kvbus.ports.mode import Limits
from kvbus.sim.client import ClientShell
from kvbus.sim.world import STORAGE, World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.history import History
from kvbus.testing.lost_writes import lost_writes
from kvbus.testing.verdict import Verdict
from kvbus.testing.visibility import visibility
from kvbus.torture.checks import invariants
from kvbus.torture.checks.availability import STRICT_KEYS, AvailabilityRecorder
from kvbus.torture.checks.counters import CounterCheck
from kvbus.torture.checks.ledger import Ledger
from kvbus.torture.cp_scenario import CpScenario
from kvbus.torture.fault_injector import FaultInjector
from kvbus.torture.liveness.scenario import LivenessScenario
from kvbus.torture.overload_scenario import OVERLOAD_GRACE_SECONDS, OverloadScenario
from kvbus.torture.plan import LIVENESS, OVERLOAD, SWARM, SWARM_THEMES, Plan
from kvbus.torture.swarm.scenario import SwarmScenario, swarm_keyspaces
from kvbus.torture.workloads.script import Runner, Script
from kvbus.torture.workloads.sets import DEADLINE_MS, SetClient, SetSettings
from kvbus.torture.workloads.watcher import WATCHED_SEEDS, Watcher

_DRAIN_SECONDS = DEADLINE_MS / 1000 + 1.0
_REPAIR_SECONDS = 10.0
_FINAL_READS_SECONDS = 60.0
_GRACE_SECONDS = 4.0
"""The tombstone grace period. It is short so that tombstone garbage collection runs during the faults."""
_PRUNABLE_ACTORS = 1
"""The threshold for pruning a vector clock. It is low so that a few crashes cause pruning during the faults."""
_SMALL_LOG_BYTES = 2000
"""The memory budget for Raft logs in a plan with ``small_logs``. It holds about a dozen entries."""
_TINY_LOAD_BYTES = 256
"""The batch size of sorted loads in half of the swarm runs. The default size would bypass nearly all loads."""
_WAN_REPAIR_BYTES_S = 256 << 10
"""The bandwidth limit for repairs between data centres. It is low so that repairs are sometimes throttled."""
_SIBLINGS = 4
"""The sibling limit. It is low enough that some puts are rejected, while most still succeed."""
_EXPECTED_ERRORS = (*invariants.FAULT_ERRORS, "too_many_siblings")
# Adding an element to a set takes two requests, a read and a write. After each request's deadline, the client waits a
# little longer in case the node's reply is still on its way.
_MAX_OPERATION_SECONDS = 2 * (DEADLINE_MS / 1000 + MARGIN_SECONDS + 2 * SWEEP_SECONDS)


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
        """Return the verdicts that did not pass."""
        return [verdict for verdict in self.verdicts if not verdict.passed]


def run_plan(plan: Plan, *, watch: Callable[[World], object] = lambda world: None) -> Result:
    """Run a plan and check the result. ``watch`` receives the simulated cluster before the run starts."""
    is_swarm, is_overload = plan.theme in SWARM_THEMES, plan.theme == OVERLOAD
    world = World(
        plan.nodes, seed=plan.seed, replicas=plan.replicas, partitions=plan.partitions,
        raft_groups=min(plan.raft_groups, plan.partitions), grows=is_swarm, copysets=plan.copysets,
        keyspaces=swarm_keyspaces(plan) if is_swarm else {"default": _keyspace(plan)},
        storage=replace(
            STORAGE, max_load_bytes=_max_load_bytes(plan), sync=plan.sync, has_tiny_levels=plan.tiny_levels
        ),
        limits=Limits() if is_swarm else _limits(plan), slow_cpus=is_overload,
        tombstone_grace_seconds=OVERLOAD_GRACE_SECONDS if is_overload else _GRACE_SECONDS,
        sites=plan.site_layout(), racks=plan.rack_layout(), prunable_actors=_PRUNABLE_ACTORS,
        repair_far_bytes_s=_WAN_REPAIR_BYTES_S, raft_log_bytes=_SMALL_LOG_BYTES if plan.small_logs else None,
        failure_timeouts_ms=plan.failure_timeouts_ms(),
    )  # fmt: skip
    watch(world)
    scenario, counters = _scenario(plan, world), CounterCheck(world)
    try:
        scenario.run()
        verdicts = (*scenario.verdicts(), counters.verdict())
    except Exception:
        verdicts = (Verdict(checker="machine", ok=False, reason=traceback.format_exc(), judged=1),)
    history = scenario.history()
    return Result(
        plan=plan, verdicts=verdicts, trace_hash=world.trace.hexdigest(), virtual_seconds=world.timeline.now,
        operations=len(history.operations), history=history,
    )  # fmt: skip


def _scenario(
    plan: Plan, world: World
) -> SwarmScenario | LivenessScenario | OverloadScenario | CpScenario | _ApScenario:
    if plan.theme == LIVENESS:
        return LivenessScenario(plan, world)
    if plan.theme == SWARM:
        return SwarmScenario(plan, world)
    if plan.theme == OVERLOAD:
        return OverloadScenario(plan, world)
    return CpScenario(plan, world) if plan.mode == "cp" else _ApScenario(plan, world)


def _keyspace(plan: Plan) -> Keyspace:
    quorum = plan.replicas // 2 + 1
    return Keyspace(name="default", mode=plan.mode, n=plan.replicas, r=quorum, w=quorum)


def _max_load_bytes(plan: Plan) -> int | None:
    return _TINY_LOAD_BYTES if plan.theme == SWARM and plan.seed % 2 else None


def _limits(plan: Plan) -> Limits:
    # If a put arrives twice, a low sibling limit could reject the second copy after the first was stored. The client
    # would then wrongly conclude that nothing was stored, so such plans keep the default limit.
    return Limits() if plan.duplicates_messages else Limits(siblings=_SIBLINGS)


def _routes_by_topology(client: int) -> bool:
    """Return whether a client routes requests to the replicas itself. The other clients use only their own node."""
    return client % 3 == 2


class _ApScenario:
    """The phases of an AP run: the workload under faults, the recovery and the final reads."""

    def __init__(self, plan: Plan, world: World) -> None:
        self._plan = plan
        self._world = world
        self._injector = FaultInjector(world)
        self.recorder = AvailabilityRecorder(
            world, self._injector, {"seed": plan.seed, "mode": plan.mode, "theme": plan.theme}
        )
        self._ledger = Ledger()
        self._clients = [self._client(number, name) for number, name in enumerate(world.names)]
        self._shells = [self._shell(number, name) for number, name in enumerate(world.names)]
        self._workload_end = self._full_reads_end = 0
        self._digests: dict[str, dict[int, str]] = {}
        self._watcher: Watcher | None = None

    def history(self) -> History:
        """Return the recorded operations."""
        return self.recorder.history()

    def run(self) -> None:
        """Run the plan up to and including the final reads."""
        world, plan = self._world, self._plan
        world.settle()
        if plan.seed % WATCHED_SEEDS == 0:
            self._watcher = Watcher(world, plan.mode)
        self._injector.schedule(plan.faults)
        for client, shell in zip(self._clients, self._shells, strict=True):
            Runner(world.timeline, shell, client.work(plan.seconds, plan.rate))
        world.timeline.run(plan.seconds + _DRAIN_SECONDS)
        self._injector.heal_all()
        world.settle()
        self._injector.finish_rebalancing()
        world.timeline.run(_REPAIR_SECONDS)
        keys = sorted({operation.key for operation in self.recorder.history().operations})
        # Take the digests first, because the final reads may trigger read repair.
        self._digests = self._world.digests("default")
        self._workload_end = self._count()
        all_replicas = {"r": plan.replicas}
        self._read([self._final_reads(self._clients[0], keys, all_replicas)])
        self._read([self._clients[0].scan(keys, **all_replicas)])
        self._full_reads_end = self._count()
        self._read([self._final_reads(client, keys, {}) for client in self._clients])

    def verdicts(self) -> tuple[Verdict, ...]:
        """Run the checkers."""
        operations = self.recorder.history().operations
        durable = History(operations[: self._full_reads_end])
        default_quorum = History(operations[: self._workload_end] + operations[self._full_reads_end :])
        overlapping = self._quorum_history()
        visible = [visibility(overlapping)] if any(each.op == "read" for each in overlapping.operations) else []
        return (
            invariants.started(self._world, self._injector),
            invariants.answered(operations, _MAX_OPERATION_SECONDS),
            invariants.expected_errors(operations, _EXPECTED_ERRORS),
            replace(lost_writes(durable), checker="durable"),
            *visible,
            *self._ledger.verdicts(has_duplicates=self._plan.duplicates_messages),
            invariants.settled(self._world),
            self.recorder.verdict(),
            replace(lost_writes(default_quorum), checker="lost_writes"),
            digests_converged(self._digests),
            *([self._watcher.verdict()] if self._watcher is not None else []),
        )

    def _quorum_history(self) -> History:
        """Return the operations whose read and write quorums overlap.

        These are the operations that required a strict quorum or whose reply was not degraded.
        """
        operations = self.recorder.history().operations[: self._workload_end]
        removed = {each.element for each in operations if each.op == "remove"}
        return History(
            tuple(
                each
                for each in operations
                if (each.key.startswith(STRICT_KEYS) or not each.degraded) and each.element not in removed
            )
        )

    def _read(self, scripts: list[Script]) -> None:
        for shell, script in zip(self._shells, scripts, strict=False):
            Runner(self._world.timeline, shell, script)
        self._world.timeline.run(_FINAL_READS_SECONDS, until=lambda: not self.recorder.in_flight_count)

    @staticmethod
    def _final_reads(client: SetClient, keys: list[str], quorums: dict[str, int]) -> Script:
        for key in keys:
            yield from client.read(key, final=True, **quorums)

    def _count(self) -> int:
        return len(self.recorder.history().operations)

    def _client(self, number: int, name: str) -> SetClient:
        plan = self._plan
        settings = SetSettings(
            keys=plan.keys,
            quorum=plan.replicas // 2 + 1,
            replicas=plan.replicas,
            has_duplicates=plan.duplicates_messages,
        )
        rng = Random(f"client {plan.seed} {number}")
        node = None if _routes_by_topology(number) else name
        return SetClient(number, node, rng, self._world.timeline, self.recorder, self._ledger, settings)

    def _shell(self, number: int, name: str) -> ClientShell:
        if _routes_by_topology(number):
            return self._world.open_shell(routing="topology", beside=name)
        return self._world.open_shell(name, beside=name)
