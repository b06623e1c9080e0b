"""Runs one plan: builds the simulated cluster, runs the clients under faults, and checks the history."""

import traceback
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from kvbus.core.keyspace import DEFAULT_KEYSPACE, Keyspace
from kvbus.ports.mode import Limits
from kvbus.sim.world import STORAGE, World
from kvbus.testing.history import History
from kvbus.testing.history_file import write_history
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.counters import CounterCheck
from kvbus.torture.liveness.scenario import LivenessScenario
from kvbus.torture.overload_scenario import OVERLOAD_GRACE_SECONDS, OverloadScenario
from kvbus.torture.plan import LIVENESS, OVERLOAD, SWARM, SWARM_THEMES, Plan
from kvbus.torture.swarm.feed import FEED_KEYSPACE
from kvbus.torture.swarm.indexes import INDEXED_KEYSPACE
from kvbus.torture.swarm.live_restores.tenants import TENANTS_KEYSPACE
from kvbus.torture.swarm.point_in_time import ARCHIVED_KEYSPACE
from kvbus.torture.swarm.scenario import SwarmScenario

_OWN_KEYSPACES = {
    "feed": FEED_KEYSPACE,
    "indexes": INDEXED_KEYSPACE,
    "point_in_time": ARCHIVED_KEYSPACE,
    "tenant_restore": TENANTS_KEYSPACE,
}
"""The workloads that have a keyspace of their own."""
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
    own_keyspaces = [keyspace for workload, keyspace in _OWN_KEYSPACES.items() if workload in plan.workloads]
    world = World(
        plan.nodes, seed=plan.seed, replicas=plan.replicas, partitions=plan.partitions,
        raft_groups=min(plan.raft_groups, plan.partitions), grows=is_swarm, copysets=plan.copysets,
        keyspaces=_keyspaces(plan) | {each.name: each for each in own_keyspaces},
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


def run_and_save(plan: Plan, folder: Path | None) -> tuple[Result, list[Path]]:
    """Run a plan, and write ``plan.json``, ``history.jsonl`` and ``story.txt`` to ``folder`` unless it is None.

    The directory is created if necessary.

    Raises:
        OSError: A file cannot be written.
    """
    worlds: list[World] = []
    result = run_plan(plan, watch=worlds.append)
    if folder is None:
        return result, []
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / name for name in ("plan.json", "history.jsonl", "story.txt")]
    files[0].write_text(plan.to_json() + "\n", encoding="utf-8")
    write_history(result.history, files[1])
    lines = [
        f"{at:10.6f}  {name:<8} {event} {' '.join(f'{key}={value}' for key, value in fields.items())}".rstrip()
        for at, name, event, fields in worlds[0].trace.events
    ]
    files[2].write_text("\n".join(lines) + "\n", encoding="utf-8")
    return result, files


def _scenario(plan: Plan, world: World) -> SwarmScenario | LivenessScenario | OverloadScenario:
    if plan.theme == LIVENESS:
        return LivenessScenario(plan, world)
    return OverloadScenario(plan, world) if plan.theme == OVERLOAD else SwarmScenario(plan, world)


def _keyspaces(plan: Plan) -> dict[str, Keyspace]:
    """Return the keyspaces in the configuration files of a plan. Half of the liveness plans have strict quorums."""
    quorum = plan.replicas // 2 + 1
    keyspaces = {
        name: Keyspace(name=name, mode=mode, n=plan.replicas, r=quorum, w=quorum)
        for name, mode in plan.keyspaces().items()
    }
    if plan.theme == LIVENESS and plan.mode != "cp" and plan.seed % 2:
        keyspaces[DEFAULT_KEYSPACE] = replace(keyspaces[DEFAULT_KEYSPACE], availability="quorum")
    return keyspaces


def _max_load_bytes(plan: Plan) -> int | None:
    return _TINY_LOAD_BYTES if plan.theme == SWARM and plan.seed % 2 else None


def _limits(plan: Plan) -> Limits:
    # If a put arrives twice, a low sibling limit could reject the second copy after the first was stored. The client
    # would then wrongly conclude that nothing was stored, so such plans keep the default limit.
    return Limits() if plan.duplicates_messages else Limits(siblings=_SIBLINGS)
