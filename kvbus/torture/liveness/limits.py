"""The documented limits of availability, which a liveness run recognises by the state of the cluster."""

from __future__ import annotations

from collections.abc import Mapping

from kvbus.sim.world import World
from kvbus.torture.checks.raft_invariants import raft_groups_of
from kvbus.torture.liveness.clients import Attempt
from kvbus.torture.plan import Plan
from kvbus.torture.swarm.losses import Losses


class KnownLimits:
    """Decides which failures a documented limit explains. ``written_at`` has the acknowledged keys of each keyspace."""

    def __init__(
        self, plan: Plan, world: World, losses: Losses, written_at: Mapping[str, Mapping[bytes, float]]
    ) -> None:
        self._plan, self._world, self._losses, self._written_at = plan, world, losses, written_at
        self._victim = self._how = ""
        self._has_formed = False
        # The partitions whose Raft groups may still need all members for their first election.
        self._unformed: set[int] = set()
        # The other members that are rebuilding an emptied data directory.
        self._rebuilding: set[str] = set()
        # The partitions whose Raft groups a slow victim has led.
        self._led: set[int] = set()
        self._await_formation()

    def _await_formation(self) -> None:
        world = self._world
        if not self._victim:
            self._has_formed = all(each.is_up and each.node.is_ready() for each in world.processes.values())
            if not self._has_formed:
                world.timeline.at(world.timeline.now + 0.05, self._await_formation)

    def record_failure(self, victim: str, how: str) -> None:
        """Record the state of the cluster at the moment when a member fails."""
        self._victim, self._how = victim, how
        if not self._has_formed:
            written = [(name, key) for name, keys in self._written_at.items() if self._is_cp(name) for key in keys]
            self._unformed = set(range(self._plan.partitions)) - {self._world.partition_of(*each) for each in written}

    def observe(self) -> None:
        """Record the state of the cluster while the requests are checked."""
        self._rebuilding |= {name for name in self._world.members() if self._losses.is_pending(name)} - {self._victim}
        if self._how in ("slow_link", "narrow_link", "slow_disk"):
            groups = raft_groups_of(self._world.processes[self._victim])
            self._led |= {partition for partition, group in groups.items() if group.leader_state is not None}

    def excuses(self, attempt: Attempt) -> bool:
        """Return whether a limit explains that an attempt has failed or was slow."""
        world, topology, is_cp = self._world, self._world.topology, self._is_cp(attempt.keyspace)
        is_single = attempt.key and attempt.checker != "watches"
        for partition in (
            [world.partition_of(attempt.keyspace, attempt.key)] if is_single else range(topology.partitions)
        ):
            replicas = set(map(world.name_of, (topology.raft_voters if is_cp else topology.owners)[partition]))
            if self._victim not in replicas:
                continue
            lacks_majority = 2 * len(replicas - self._rebuilding - {self._victim}) <= len(replicas)
            if lacks_majority or (is_cp and partition in self._unformed | self._led):
                return True
        return False

    def excuses_unready(self, name: str) -> bool:
        """Return whether a limit explains that a healthy member is not ready."""
        reasons = set(self._world.processes[name].node.unready_reasons())
        if reasons == {"not_reached"} and self._how == "no_outbound":
            return True
        return name in self._rebuilding or bool(self._unformed)

    def forbids_removal(self) -> bool:
        """Return whether the victim must be replaced, because a force-removal is refused by design."""
        topology = self._world.topology
        return self._victim in topology.names(topology.witnesses) or bool(self._unformed or self._rebuilding)

    def may_lose_writes(self, keyspace: str) -> bool:
        """Return whether the remedy has destroyed the second replica of acknowledged writes."""
        return bool(self._rebuilding)

    def _is_cp(self, keyspace: str) -> bool:
        return self._world.keyspace(keyspace).mode == "cp"
