"""The known limits of availability, which a liveness run recognises by the state of the cluster.

docs/internals/simulation.md lists them under "Liveness".
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from kvbus.consensus.group import Role
from kvbus.core.links import Impairment
from kvbus.core.topology.replication_factor import total_replicas
from kvbus.sim.world import World
from kvbus.torture.checks.raft_invariants import raft_groups_of
from kvbus.torture.liveness.clients import DEGRADED, Attempt
from kvbus.torture.liveness.draw import GRACE_SECONDS
from kvbus.torture.liveness.faults import VictimFault
from kvbus.torture.plan import RECURRING_FAULTS
from kvbus.torture.swarm.losses import Losses

_POLL_SECONDS, _PROMOTION_SECONDS, _ELECTION_SECONDS = 0.1, 1.0, 2.0
_SLOW = ("slow_link", "slow_disk")
_PARTIAL = ("partly_connected", "flapping_peer_link")
_SLOW_ROUND_TRIP_SECONDS = 0.5
_REMOTE_GROUP_SECONDS = 0.4
"""The time that a scan may take for one Raft group, which is five round trips between data centres."""
_SERVES_REBUILDS = (*_SLOW, "fill_disk", "flapping_client_link")


class KnownLimits:
    """Decides which failures a limit explains. ``written_at`` has the acknowledged keys of each keyspace."""

    def __init__(self, world: World, losses: Losses, written_at: Mapping[str, Mapping[bytes, float]]) -> None:
        self._world, self._losses, self._written_at = world, losses, written_at
        self._victim = self._how = ""
        self._fault: VictimFault | None = None
        self._has_formed = False
        # The Raft groups that were still forming when the victim failed.
        self._unformed: set[int] = set()
        # When the victim's event loop blocked, and when messages began to queue on its links.
        self.blocked_at = self._saturated_at = inf
        # The times at which a slow disk was blocking the victim's event loop.
        self._disk_blocks: list[float] = []
        # When the victim last led or tried to lead each Raft group, and when each other member was last rebuilding.
        self._led_at: dict[int, float] = {}
        self._rebuilding_at: dict[str, float] = {}
        # When a switch was last in progress, and when one of the members that were not leaving was force-removed.
        self._switching_at = self._removed_at = -inf
        self._staying: set[str] = set()
        # When a member last had a healthy member on probation, although their link is intact.
        self._suspected_at = -inf
        # When each keyspace was added. A slow member can delay the command for longer than the grace period.
        self._added_at: dict[str, float] = {}
        # When each member was first seen in each of its Raft groups.
        self._joined_at: dict[tuple[str, int], float] = {}
        self._poll()

    def record_failure(self, victim: str, fault: VictimFault) -> None:
        """Record the state of the cluster at the moment when a member fails."""
        world, self._victim, self._how, self._fault = self._world, victim, fault.how, fault
        if not self._has_formed:
            written = [(name, key) for name, keys in self._written_at.items() if self._is_cp(name) for key in keys]
            self._unformed = set(world.topology.raft_group_of) - {self._group_of(*each) for each in written}
        for name, process in world.processes.items():
            if process.ended_at and name != victim and not self._losses.is_pending(name):
                # The member has crashed before its promotion to a voter was durable.
                self._unformed |= {
                    number for number, each in raft_groups_of(process).items() if each.log.learner_generation
                }

    def excuses(self, attempt: Attempt) -> bool:
        """Return whether a limit explains that an attempt has failed or was slow."""
        onsets = self.blocked_at, self._saturated_at, self._removed_at, self._added_at[attempt.keyspace]
        if any(attempt.end > at > attempt.start - GRACE_SECONDS for at in onsets):
            return True
        if self._is_tolerably_slow() and not (attempt.error or attempt.node):
            return True
        if not attempt.error and any(
            attempt.start - _POLL_SECONDS < at < attempt.end < inf for at in self._disk_blocks
        ):
            return True
        may_lack_majority = self._unformed or self._rebuilding(attempt.start)
        if may_lack_majority and self._how in (*RECURRING_FAULTS, "slow_link") and not attempt.node:
            # A routing client tries a member on probation if the others reply with ``no_quorum``.
            return True
        # A slow member stores the outcome of a switch long after the others.
        follows_switch = self.overlaps_switch(attempt.start - GRACE_SECONDS)
        if self._how in (*_SLOW, "narrow_link") and follows_switch and not attempt.error:
            return True
        if attempt.op == "scan" and not attempt.error and self._is_prompt_across_dcs(attempt):
            return True
        # A watch delivers its changes in turn, so any partition can delay the others.
        if attempt.key and attempt.checker != "watches":
            return self._excuses_in(self._world.partition_of(attempt.keyspace, attempt.key), attempt)
        return any(self._excuses_in(partition, attempt) for partition in range(self._world.topology.partitions))

    def excuses_unready(self, name: str, reason: str) -> bool:
        """Return whether a limit explains that a healthy member reports ``reason`` as not ready."""
        rebuilding = self._rebuilding(self._world.timeline.now)
        if self._unformed:
            return True
        if reason == "not_reached":
            # The victim may also hang after it has accepted a connection, and before it has opened its own.
            return self._how == "no_outbound" or self._world.processes[name].ended_at < self.blocked_at < inf
        if name in rebuilding:
            return True
        if reason == "catching_up":
            needs_victim = min(map(len, self._world.topology.raft_voters)) < 3 or self._leads_beside_witness()
            return bool(rebuilding) or needs_victim or self._saturated_at < inf
        me, victim = self._world.processes[name], self._world.processes[self._victim]
        moves = [(move.source, move.target) for move in self._world.topology.state.moves.values()]
        resumes_takeover = me.ended_at > 0 and (victim.index, me.index) in moves
        return reason == "rebuilding" and (resumes_takeover or self._awaits_promotion(name))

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
        return bool(self._rebuilding(self._world.timeline.now)) or self._world.members() == [self._victim]

    def has_saturated_leader(self) -> bool:
        """Return whether the victim has led a Raft group over a link on which messages queue."""
        return self._saturated_at < inf and bool(self._led_at)

    def overlaps_switch(self, start: float) -> bool:
        """Return whether a switch of modes has been in progress since ``start``."""
        return start < self._switching_at

    def has_slow_leader(self) -> bool:
        """Return whether the victim is slow and has led a Raft group, which a backup then cannot pause in time."""
        return self._how in _SLOW and bool(self._led_at)

    def overdue_rebuilds(self) -> list[str]:
        """Return the members that are still rebuilding, although every owner of their partitions can serve them."""
        world, overdue = self._world, list[str]()
        for name in sorted(self._rebuilding(world.timeline.now)):
            process, victim = world.processes[name], world.processes[self._victim]
            needs_victim = any(process.index in each and victim.index in each for each in world.topology.raft_voters)
            needs_victim |= any(process.index in each and victim.index in each for each in world.topology.owners)
            if process.is_up and process.node.lacks_data() and (self._how in _SERVES_REBUILDS or not needs_victim):
                overdue.append(name)
        return overdue

    def _awaits_promotion(self, name: str) -> bool:
        """Return whether a member has a new replica that its leader has had no time to make a voter."""
        now = self._world.timeline.now
        return any(
            now < self._joined_at.get((name, number), now) + _PROMOTION_SECONDS
            or (self._how in _SLOW and number in self._led_at)
            for number, group in raft_groups_of(self._world.processes[name]).items()
            if group.log.learner_generation
        )

    def _is_prompt_across_dcs(self, scan: Attempt) -> bool:
        """Return whether a CP scan was as fast as it can be if it reads one remote Raft group after another."""
        topology = self._world.topology
        has_remote_groups = self._is_cp(scan.keyspace) and len({member.dc for member in topology.members}) > 1
        return has_remote_groups and scan.end - scan.start < _REMOTE_GROUP_SECONDS * len(set(topology.raft_group_of))

    def _leads_beside_witness(self) -> bool:
        """Return whether the victim is a partly connected leader, whose entries a witness does not pass on."""
        return bool(self._world.topology.witnesses and self._how in _PARTIAL and self._led_at)

    def _notices_lost_packets(self, node: str) -> bool:
        """Return whether replication shows the victim's fault to a member or, if ``node`` is empty, to the clients.

        A client can identify the faulty member only if two other members report a bad link to it.
        """
        rows = [set(map(self._world.name_of, row)) for row in self._world.topology.owners]
        peers = {name for row in rows if self._victim in row for name in row} - {self._victim}
        return node in peers if node else len(peers) > 1

    def _is_tolerably_slow(self) -> bool:
        return self._fault is not None and 0 < 2 * self._fault.delay_seconds < _SLOW_ROUND_TRIP_SECONDS

    def _excuses_in(self, partition: int, attempt: Attempt) -> bool:
        topology, is_cp = self._world.topology, self._is_cp(attempt.keyspace)
        replicas = set(map(self._world.name_of, (topology.raft_voters if is_cp else topology.owners)[partition]))
        group, is_forwarded = topology.raft_group_of[partition], attempt.node not in replicas
        is_led = attempt.start < self._led_at.get(group, -inf) + _ELECTION_SECONDS
        may_pass_victim = not attempt.node or (self._victim in replicas and (is_cp or is_forwarded))
        is_served = not attempt.error or attempt.error == DEGRADED
        if attempt.end > self._saturated_at and may_pass_victim and (is_served or (is_cp and is_led)):
            return True
        if self._victim not in replicas:
            return False
        if 2 * len(replicas - self._rebuilding(attempt.start) - {self._victim}) <= len(replicas):
            return True
        if self._how in ("wrong_mtu", "packet_loss") and not self._notices_lost_packets(attempt.node):
            return True
        if not is_cp and attempt.op == "backup":
            # The victim and the removed members may have formed a write quorum on their own.
            w = self._world.keyspace(attempt.keyspace).w
            removed = len(topology.members) - topology.member_mask.bit_count()
            return isinstance(w, int) and w <= 1 + min(removed, total_replicas(topology.replicas) - len(replicas))
        if not is_cp:
            is_forwarded_put = attempt.op == "put" and attempt.node != "" and is_forwarded
            return self._how in _PARTIAL and is_forwarded_put and attempt.error == DEGRADED
        if self._how == "flapping_peer_link" and is_led and attempt.start < self._suspected_at + GRACE_SECONDS:
            # Every member has a bad link, so the leader finds no member whose links are better.
            return True
        return group in self._unformed or (is_led and self.has_slow_leader() and not attempt.error)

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
        victim = world.processes[self._victim]
        if self._how == "slow_disk" and victim.is_blocked_by_disk:
            self._disk_blocks.append(now)
        if victim.is_hung and self._how != "recurring_hang":
            self.blocked_at = min(self.blocked_at, now - _POLL_SECONDS)
        if any(len(link.backlog) > 1 for link in victim.peers.values()):
            self._saturated_at = min(self._saturated_at, now)
        others = [each for each in world.processes.values() if each is not victim and each.is_up]
        # If the other members have restarted, only the victim remembers their crashes.
        spared = sum(1 << each.index for each in others if self._fault and each.index not in self._fault.peers)
        intact_links = [(victim, spared), *((each, ~(1 << victim.index)) for each in others)]
        if any(each.node.links.marked[Impairment.PROBATION] & peers for each, peers in intact_links):
            self._suspected_at = now
        if world.topology.state.switch is not None:
            self._switching_at = now
        if self._staying.difference(world.members()):
            self._removed_at = now - _POLL_SECONDS
        self._staying = set(world.members()).difference(world.leaving())
        self._led_at |= {
            number: now for number, group in raft_groups_of(victim).items() if group.role is not Role.FOLLOWER
        }
        self._rebuilding_at |= {name: now for name in world.members() if self._losses.is_pending(name)}
        if any(entry.is_gone for entry in world.topology.state.entries) and self._victim in world.members():
            # These members rebuild the replicas of a force-removed member.
            moves = world.topology.state.moves.values()
            self._rebuilding_at |= {world.name_of(move.target): now for move in moves if move.source is None}

    def _rebuilding(self, since: float) -> set[str]:
        return {name for name, at in self._rebuilding_at.items() if at + 2 * _POLL_SECONDS > since} - {self._victim}

    def _group_of(self, keyspace: str, key: bytes) -> int:
        return self._world.topology.raft_group_of[self._world.partition_of(keyspace, key)]

    def _is_cp(self, keyspace: str) -> bool:
        return self._world.keyspace(keyspace).mode == "cp"
