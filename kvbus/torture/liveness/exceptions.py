"""The exceptions to the promise of availability, which a liveness run recognises by the state of the cluster.

This module has their exact conditions. CHECKERS.md, "Exemptions in liveness runs", states their effects.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from math import inf

from kvbus.consensus.group import Role
from kvbus.core.topology.replication_factor import total_replicas
from kvbus.sim.world import World
from kvbus.torture.checks.raft_invariants import raft_groups_of
from kvbus.torture.liveness.clients import Attempt
from kvbus.torture.liveness.draw import GRACE_SECONDS
from kvbus.torture.swarm.losses import Losses

_POLL_SECONDS, _PROMOTION_SECONDS = 0.1, 1.0
_SATURATED_SECONDS = 0.5
"""A shorter queue delays no probe until the next check, so the nodes cannot notice it."""
_HANG_SECONDS = 1.0
"""A member hangs if an fsync blocks it for this long, because its followers then elect another leader."""
_REMOTE_GROUP_SECONDS = 0.4
"""The time that a scan may take for one Raft group, which is five round trips between data centres."""
_PARTIAL = ("partly_connected", "flapping_peer_link")
_SLOW = ("slow_link", "slow_disk", "mild_delay", "starved_cpu")
_SERVES_REBUILDS = (*_SLOW, "fill_disk", "flapping_client_link", "slow_client_link")


class Excuse(Enum):
    """The exceptions that can explain why an attempt has failed or was slow."""

    NO_MAJORITY = "no_majority"
    GRACE_PERIOD = "grace_period"
    REMOTE_SCAN = "remote_scan"
    BLOCKING_FSYNC = "blocking_fsync"
    UNNOTICED_DELAY = "unnoticed_delay"


class Exceptions:
    """Decides which failures an exception explains. ``written_at`` has the acknowledged keys of each keyspace.

    Attributes:
        blocked_at: When the victim's event loop blocked for good.
    """

    def __init__(self, world: World, losses: Losses, written_at: Mapping[str, Mapping[bytes, float]]) -> None:
        self._world, self._losses, self._written_at = world, losses, written_at
        self._victim = self._how = ""
        self._has_formed = self._has_led = False
        # The Raft groups that were still forming when the victim failed.
        self._unformed: set[int] = set()
        # When the victim was last a voter of each Raft group.
        self._voted_at: dict[int, float] = {}
        # When each other member was last rebuilding its replica of a partition.
        self._rebuilding_at: dict[tuple[str, int], float] = {}
        # When each member was first seen in each of its Raft groups.
        self._joined_at: dict[tuple[str, int], float] = {}
        self.blocked_at = inf
        # When a fault or a change took effect later than the plan says, and the partitions of the affected member.
        self._onsets: dict[str, tuple[float, list[int]]] = {}
        self._partitions_of_staying: dict[str, list[int]] = {}
        # When each keyspace was added, and when a switch was last in progress. A slow member delays both commands.
        self._added_at: dict[str, float] = {}
        self._switching_at = -inf
        # When :meth:`has_unnoticed_delay` was last true.
        self._unnoticed_at = -inf
        # The times at which a slow disk was blocking the victim's event loop.
        self._disk_blocks: list[float] = []
        self._poll()

    def record_failure(self, victim: str, how: str) -> None:
        """Record the state of the cluster at the moment when a member fails."""
        world, self._victim, self._how = self._world, victim, how
        if not self._has_formed:
            written = [(name, key) for name, keys in self._written_at.items() if self._is_cp(name) for key in keys]
            groups = world.topology.raft_group_of
            self._unformed = set(groups) - {groups[world.partition_of(*each)] for each in written}
        for name, process in world.processes.items():
            if process.ended_at and name != victim and not self._losses.is_pending(name):
                # The member has crashed before its promotion to a voter was durable.
                self._unformed |= {
                    number for number, each in raft_groups_of(process).items() if each.log.learner_generation
                }

    def excuse(self, attempt: Attempt) -> Excuse | None:
        """Return the exception under which an attempt was allowed to fail or to be slow."""
        partitions: Sequence[int] = range(self._world.topology.partitions)
        # A watch delivers its changes in turn, so any partition can delay the others.
        if attempt.key and attempt.checker != "watches":
            partitions = [self._world.partition_of(attempt.keyspace, attempt.key)]
        is_cp = self._is_cp(attempt.keyspace)
        if any(self._lacks_majority(each, attempt.start, is_cp=is_cp) for each in partitions):
            return Excuse.NO_MAJORITY
        if attempt.op == "backup" and not is_cp and self._may_lack_writes(attempt.keyspace):
            return Excuse.NO_MAJORITY
        if self._is_in_grace_period(attempt, partitions):
            return Excuse.GRACE_PERIOD
        if self._waits_for_fsync(attempt):
            return Excuse.BLOCKING_FSYNC
        if attempt.start < self._unnoticed_at and not attempt.error and attempt.end < inf:
            return Excuse.UNNOTICED_DELAY
        return Excuse.REMOTE_SCAN if self._is_remote_scan(attempt) else None

    # 1. A partition without a majority of intact replicas may be unavailable.

    def _lacks_majority(self, partition: int, since: float, *, is_cp: bool) -> bool:
        topology = self._world.topology
        replicas = list(map(self._world.name_of, (topology.raft_voters if is_cp else topology.owners)[partition]))
        group = topology.raft_group_of[partition]
        was_voter = self._victim in replicas or since < self._voted_at.get(group, -inf)
        if is_cp and was_voter and group in self._unformed:
            return True
        partition = group if is_cp else partition
        intact = [name for name in replicas if name != self._victim and not self._rebuilds(name, partition, since)]
        return 2 * len(intact) <= len(replicas)

    def _may_lack_writes(self, keyspace: str) -> bool:
        """Return whether the victim and the removed members may have formed a write quorum on their own."""
        topology, w = self._world.topology, self._world.keyspace(keyspace).w
        removed = len(topology.members) - topology.member_mask.bit_count()
        missing = total_replicas(topology.replicas) - min(map(len, topology.owners))
        return self._victim in self._world.members() and isinstance(w, int) and w <= 1 + min(removed, missing)

    # 2. A member whose removal would lose the majority or a write must be replaced instead.

    def forbids_removal(self) -> bool:
        """Return whether the victim must be replaced, because its force-removal is refused by design."""
        topology = self._world.topology
        if self._leads_beside_witness():
            # The victim and the witness may have acknowledged writes that no other replica has.
            return True
        if len(self._world.members()) == 2 or topology.state.voters() == [topology.index[self._victim]]:
            # The other members are no majority.
            return True
        return self._victim in topology.names(topology.witnesses) or bool(self._unformed) or self.is_second_loss()

    def is_second_loss(self) -> bool:
        """Return whether the victim may have a write's last replica, because the others are rebuilding or removed."""
        return bool(self._rebuilding_members()) or self._world.members() == [self._victim]

    def _leads_beside_witness(self) -> bool:
        """Return whether the victim is a partly connected leader, whose entries a witness does not pass on."""
        return bool(self._world.topology.witnesses and self._how in _PARTIAL and self._has_led)

    # 3. Each new fault or admin change starts the grace period again.

    def _is_in_grace_period(self, attempt: Attempt, partitions: Sequence[int]) -> bool:
        # A routing client may have chosen the affected member for any partition.
        times = [at for at, affected in self._onsets.values() if not attempt.node or {*affected} & {*partitions}]
        if any(attempt.end > at > attempt.start - GRACE_SECONDS for at in (*times, self._added_at[attempt.keyspace])):
            return True
        is_slow = self._how in (*_SLOW, "narrow_link")
        return is_slow and not attempt.error and self.overlaps_switch(attempt.start - GRACE_SECONDS)

    def overlaps_switch(self, start: float) -> bool:
        """Return whether a switch of modes has been in progress since ``start``."""
        return start < self._switching_at

    # 4. A member that is receiving data may be unready.

    def excuses_unready(self, name: str, reason: str) -> bool:
        """Return whether an exception explains that a healthy member reports ``reason`` as not ready."""
        world, now = self._world, self._world.timeline.now
        process, groups = world.processes[name], raft_groups_of(world.processes[name])
        if name in self._rebuilding_members() or self._restarted_behind_broken_link(name, reason):
            return True
        if reason not in ("rebuilding", "catching_up"):
            return False
        if any(self._lacks_majority(number, now, is_cp=True) for number in groups):
            return True
        moves = [(move.source, move.target) for move in world.topology.state.moves.values()]
        resumes_takeover = process.ended_at > 0 and (world.processes[self._victim].index, process.index) in moves
        awaits_promotion = any(
            group.log.learner_generation and now < self._joined_at.get((name, number), now) + _PROMOTION_SECONDS
            for number, group in groups.items()
        )
        return reason == "rebuilding" and (resumes_takeover or awaits_promotion)

    def overdue_rebuilds(self) -> list[str]:
        """Return the members that are still rebuilding, although every owner of their partitions can serve them."""
        world, overdue = self._world, list[str]()
        for name in self._rebuilding_members():
            process, victim = world.processes[name], world.processes[self._victim]
            rows = (*world.topology.raft_voters, *world.topology.owners)
            needs_victim = any(process.index in each and victim.index in each for each in rows)
            if process.is_up and process.node.lacks_data() and (self._how in _SERVES_REBUILDS or not needs_victim):
                overdue.append(name)
        return overdue

    # 5. A scan may pay the round trips between data centres for each Raft group.

    def _is_remote_scan(self, attempt: Attempt) -> bool:
        topology = self._world.topology
        has_remote_groups = self._is_cp(attempt.keyspace) and len({member.dc for member in topology.members}) > 1
        is_prompt = attempt.end - attempt.start < _REMOTE_GROUP_SECONDS * len(set(topology.raft_group_of))
        return attempt.op == "scan" and not attempt.error and has_remote_groups and is_prompt

    # The following cases are rare.

    def _restarted_behind_broken_link(self, name: str, reason: str) -> bool:
        """Return whether a member has restarted, and waits for a link of the victim that stays broken.

        The member stays unready while the victim cannot connect to it. In a cluster with a witness, it also stays
        unready while it has no link to a victim that is a Raft leader.
        """
        if reason == "not_reached":
            # The victim may also hang after it has accepted a connection, and before it has opened its own.
            return self._how == "no_outbound" or self._world.processes[name].ended_at < self.blocked_at < inf
        return reason == "catching_up" and self._leads_beside_witness()

    def _waits_for_fsync(self, attempt: Attempt) -> bool:
        """Return whether an attempt has succeeded after the victim's slow disk had blocked its event loop."""
        return not attempt.error and any(
            attempt.start - _POLL_SECONDS < at < attempt.end < inf for at in self._disk_blocks
        )

    def has_unnoticed_delay(self) -> bool:
        """Return whether the victim's delay passes for distance, because its data centre has no other member.

        Only a delay below 0.5 s can do so. Requests are then slower, and backups need ``--each-group``.
        """
        world, victim = self._world, self._world.processes.get(self._victim)
        if victim is None or self._how not in ("mild_delay", "slow_link"):
            return False
        others = [world.processes[name] for name in world.members() if name != self._victim and name in world.processes]
        is_alone = all(
            world.topology.members[each.index].dc != world.topology.members[victim.index].dc for each in others
        )
        return is_alone and any(each.is_up and not each.node.links.unreliable() >> victim.index & 1 for each in others)

    def _poll(self) -> None:
        world, now = self._world, self._world.timeline.now
        world.timeline.at(now + _POLL_SECONDS, self._poll)
        for keyspace in self._written_at:
            self._added_at.setdefault(keyspace, now - _POLL_SECONDS)
        for name, process in world.processes.items():
            for number in raft_groups_of(process):
                self._joined_at.setdefault((name, number), now)
        if not self._victim:
            self._has_formed = self._has_formed or all(each.node.is_ready() for each in world.processes.values())
            return
        self._has_led |= any(
            each.role is not Role.FOLLOWER for each in raft_groups_of(world.processes[self._victim]).values()
        )
        self._record_onsets(now)
        victim = world.processes[self._victim].index
        self._voted_at |= {each: now for each in self._unformed if victim in world.topology.raft_voters[each]}
        if self.has_unnoticed_delay():
            self._unnoticed_at = now + _POLL_SECONDS
        for name in filter(self._losses.is_pending, world.members()):
            self._rebuilding_at |= {(name, partition): now for partition in range(world.topology.partitions)}
        if any(entry.is_gone for entry in world.topology.state.entries) and self._victim in world.members():
            # These members rebuild the replicas of a force-removed member.
            moves = world.topology.state.moves.items()
            self._rebuilding_at |= {
                (world.name_of(move.target), each): now for each, move in moves if move.source is None
            }

    def _record_onsets(self, now: float) -> None:
        world, victim = self._world, self._world.processes[self._victim]
        if self._how == "slow_disk" and victim.is_blocked_by_disk:
            self._disk_blocks.append(now)
        if victim.is_hung and self._how not in ("recurring_hang", "starved_cpu"):
            self.blocked_at = min(self.blocked_at, now - _POLL_SECONDS)
        has_long_fsync = sum(at > now - _HANG_SECONDS for at in self._disk_blocks) * _POLL_SECONDS >= _HANG_SECONDS
        faults = ["hang"] if self.blocked_at < inf or has_long_fsync else []
        # A narrow link becomes a fault only when the traffic first exceeds its capacity.
        faults += [
            f"link to {peer}"
            for peer, link in victim.peers.items()
            if world.network.queue_seconds(link) > _SATURATED_SECONDS
        ]
        for fault in faults:
            self._onsets.setdefault(fault, (now - _POLL_SECONDS, self._partitions_of(self._victim)))
        for name in self._partitions_of_staying.keys() - world.members():
            self._onsets[f"removal of {name}"] = now - _POLL_SECONDS, self._partitions_of_staying[name]
        # The victim's removal ends its fault, so it starts no grace period.
        staying = [name for name in world.members() if name not in (self._victim, *world.leaving())]
        self._partitions_of_staying = {name: self._partitions_of(name) for name in staying}
        if world.topology.state.switch is not None:
            self._switching_at = now

    def _partitions_of(self, name: str) -> list[int]:
        topology = self._world.topology
        rows = zip(topology.owners, topology.raft_voters, strict=True)
        return [
            partition for partition, (owners, voters) in enumerate(rows) if topology.index[name] in (*owners, *voters)
        ]

    def _rebuilds(self, name: str, partition: int, since: float) -> bool:
        return self._rebuilding_at.get((name, partition), -inf) + 2 * _POLL_SECONDS > since

    def _rebuilding_members(self) -> list[str]:
        now = self._world.timeline.now
        return sorted({name for name, each in self._rebuilding_at if self._rebuilds(name, each, now)} - {self._victim})

    def _is_cp(self, keyspace: str) -> bool:
        return self._world.keyspace(keyspace).mode == "cp"
