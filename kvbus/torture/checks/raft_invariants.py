"""Raft safety invariants, which are checked by polling the internal state of the nodes throughout a run."""

from collections.abc import Container, Mapping
from functools import partial
from typing import Protocol, cast

from kvbus.consensus.group import Group
from kvbus.core.types import NodeIndex
from kvbus.sim.process import Process
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of

_POLL_SECONDS = 0.02
_ASSERTION_SECONDS = 0.1
_Replica = tuple[NodeIndex, int]
"""A member and the number of a Raft group."""


class _CheckedMode(Protocol):
    """A mode that can check its own state."""

    def check_invariants(self) -> None:
        """Raise ``AssertionError`` if the state of one of the node's replicas is invalid."""
        ...


class _RaftMode(Protocol):
    """A mode that keeps its data in Raft groups."""

    @property
    def groups(self) -> Mapping[int, Group]:
        """The node's replicas, by Raft group number."""
        ...


def raft_groups_of(process: Process) -> Mapping[int, Group]:
    """Return a node's Raft replicas, by the first partition of their groups."""
    return cast("_RaftMode", process.node.modes["cp"]).groups if "cp" in process.node.modes else {}


def assert_replica_invariants(
    world: World, unaware: Container[str] = (), checked_epoch: int = 0, used: frozenset[_Replica] = frozenset()
) -> None:
    """Make every running node check its topology and replicas, now and periodically for the rest of the run.

    ``unaware`` holds the nodes that have been rolled back and cannot know it yet. The caller keeps it up to date.
    """
    for process in world.processes.values():
        if process.is_up and process.node.topology.epoch > checked_epoch:
            process.node.topology.state.check_invariants()
            checked_epoch = process.node.topology.epoch
        for name in ("ap", "cp"):
            if process.is_up and name in process.node.modes:
                cast("_CheckedMode", process.node.modes[name]).check_invariants()
    used = _assert_emptied_replicas_learn(world, unaware, used)
    repeat = partial(assert_replica_invariants, world, unaware, checked_epoch, used)
    world.timeline.at(world.timeline.now + _ASSERTION_SECONDS, repeat)


def _assert_emptied_replicas_learn(
    world: World, unaware: Container[str], used: frozenset[_Replica]
) -> frozenset[_Replica]:
    """Assert that no empty voter is in ``used``, the replicas that have had durable entries. Return the updated set."""
    for name, process in world.processes.items():
        if process.is_up:
            for group_id, group in raft_groups_of(process).items():
                if (group.me, group_id) in used:
                    is_empty_voter = not (group.log.last_index or group.log.learner_generation)
                    assert not is_empty_voter or name in unaware, f"{name} votes with an emptied log"
                elif group.log.durable_index and group.log.applied_index:
                    used |= {(group.me, group_id)}
    return used


class RaftInvariants:
    """Detects a term with two leaders, and a follower that lacks entries which its leader counts as replicated."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._leaders: dict[tuple[int, int], str] = {}
        self._duplicate_leaders: list[str] = []
        self._checked_count = 0
        self._lost_entries: list[str] = []
        self._poll()
        assert_replica_invariants(world)

    def _poll(self) -> None:
        name_of = self._world.name_of
        running = {name: process for name, process in self._world.processes.items() if process.is_up}
        groups = {name: raft_groups_of(process) for name, process in running.items()}
        for name, replicas in groups.items():
            for group_id, group in replicas.items():
                if group.leader_state is None:
                    continue
                term = group.leader_state.term
                if (first := self._leaders.setdefault((group_id, term), name)) != name:
                    self._duplicate_leaders.append(f"group {group_id}, term {term}: both {first} and {name} lead")
                for peer, follower in group.leader_state.progress.items():
                    replica = groups.get(name_of(peer), {}).get(group_id)
                    # A replica that has lost log entries notifies its leader by increasing its learner generation.
                    # Until the leader has received that number, it still counts the lost entries, so skip the replica.
                    if replica is None or replica.log.learner_generation > follower.last_learner_id:
                        continue
                    self._checked_count += 1
                    if replica.log.last_index < follower.match_index:
                        self._lost_entries.append(
                            f"group {group_id}, term {term}: leader {name} expects {name_of(peer)} to have entry "
                            f"{follower.match_index}, but that log ends at {replica.log.last_index}"
                        )
        self._world.timeline.at(self._world.timeline.now + _POLL_SECONDS, self._poll)

    def verdicts(self) -> tuple[Verdict, ...]:
        success = "every replica has the entries that it acknowledged"
        return (
            verdict_of("leaders", self._duplicate_leaders, "no term had two leaders", len(self._leaders)),
            verdict_of("logs", self._lost_entries, success, self._checked_count),
        )
