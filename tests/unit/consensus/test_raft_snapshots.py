"""Raft snapshot installation: a replica keeps acknowledged entries if a snapshot is repeated or interrupted."""

from random import Random
from typing import Any

import pytest

from kvbus.consensus.group import Group
from kvbus.consensus.leader import LeaderState, Timing
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AppendEntries, AppendResponse, Heartbeat, Output, RequestVote, VoteResponse
from kvbus.core.columns import pack_full_column
from kvbus.core.keyspace import Keyspace
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Member, Topology
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus.store import range_removal
from kvbus_modes.cp import frames
from tests.unit.cp.stores import group_store, new_snapshots
from tests.workers import NO_WORKER

LEADER, ME = NodeIndex(0), NodeIndex(2)
SPACE = Keyspace(name="default", mode="cp")
HEAD = SPACE.engine_head(0)


def part(number: int, key: bytes, *, last: int = 10, is_last: bool = True) -> bytes:
    place = (5).to_bytes(8, "little") + last.to_bytes(8, "little") + number.to_bytes(4, "little")
    record = last.to_bytes(8, "little") + b"v"
    return (
        place
        + (5).to_bytes(8, "little")
        + bytes([is_last])
        + pack_full_column([HEAD + key])
        + pack_full_column([record])
    )


class Follower:
    """Node 2 of three, in term 5, whose leader is node 0."""

    def __init__(self, disk: MemoryDisk | None = None, *, is_voter: bool = False) -> None:
        self.disk = disk or MemoryDisk()
        self.engine = engine_plugin("memory")(self.disk, EngineSettings(), worker=NO_WORKER, clock=lambda: 0.0)
        if is_voter:
            GroupLog(self.engine.raft_log, 0, 1).promote()
        members = [NodeIndex(node) for node in range(3)]
        self.group = Group(
            0, ME, members, self.engine.raft_log, 0.0, random=Random(1), timing=Timing(), incarnation=1 << 16
        )
        nodes = [Member(name=f"n{number}", client="", peer="", gossip="") for number in range(3)]
        topology = Topology.first(members=nodes, partitions=1, replicas=3)
        self.store = group_store(self.engine, [SPACE], topology)
        self.snapshots = new_snapshots(self.engine, {0: self.group}, self.store, topology)
        self.snapshots.recover(0)
        self.hear(AppendEntries(5, 0, 0, (), (), 0))

    def hear(self, message: Any) -> Any:
        out = Output()
        self.group.step(LEADER, message, 1.0, out)
        self.commit()
        return out.messages[-1][2] if out.messages else None

    def take(self, payload: bytes) -> Output:
        out = Output()
        self.snapshots.handle_part(LEADER, 0, payload, 1.0, out, Effects())
        return out

    def commit(self) -> Effects:
        tick, effects = Tick(1.0, 0), Effects()
        self.engine.commit()
        tick.persisted = self.engine.durable_lsn
        self.group.persisted(self.engine.durable_lsn, 1.0, Output())
        self.snapshots.handle_commit(tick, effects)
        self.store.handle_commit(tick)
        self.snapshots.poll(1.0, Output(), effects)
        return effects

    @property
    def keys(self) -> list[bytes]:
        return [key.removeprefix(HEAD) for key, _ in self.engine.scan(HEAD, HEAD + b"\xff")]


def test_repeated_snapshot_discards_no_entries() -> None:
    follower = Follower()
    follower.take(part(0, b"k"))
    follower.commit()
    assert follower.hear(AppendEntries(5, 10, 5, (5,), (b"",), 10)).log_index == 11
    ((_, _, again, _),) = follower.take(part(0, b"k")).messages
    assert again == AppendResponse(5, 10, True, learner_generation=follower.group.log.learner_generation)
    assert follower.group.log.last_index == 11
    assert follower.keys == [b"k"]


def test_snapshot_part_is_acknowledged_once_it_is_durable() -> None:
    follower = Follower()
    follower.take(part(0, b"k", is_last=False))
    (frame,) = follower.commit().peer_frames[LEADER]
    assert frame[0] == frames.SNAPSHOT_ANSWER


def test_voter_receiving_a_snapshot_votes_but_does_not_campaign_or_append() -> None:
    follower = Follower(is_voter=True)
    follower.hear(AppendEntries(5, 0, 0, (1, 1), (b"", b""), 0))
    follower.take(part(0, b"k", is_last=False))
    follower.commit()
    for each in (follower, Follower(follower.disk.crash(Random(2)))):
        log = each.group.log
        assert (log.learner_generation, log.is_complete, log.last_index) == (0, False, 10)
        refusal = each.hear(AppendEntries(5, 10, 5, (5,), (b"",), 10))
        assert (refusal.is_accepted, refusal.hint_index) == (False, 0)
        out = Output()
        each.group.tick(100.0, out)
        assert (out.messages, each.group.applicable_index) == ([], 0)
        for last_index, is_granted in ((9, False), (10, True)):
            each.group.step(NodeIndex(1), RequestVote(6, last_index, 5, is_pre_vote=True), 100.0, out)
            assert out.messages[-1][2] == VoteResponse(6 if is_granted else 5, is_granted, True)


@pytest.mark.parametrize("seed", range(40))
def test_voter_never_treats_a_partial_snapshot_as_complete_after_a_power_cut(seed: int) -> None:
    follower = Follower(is_voter=True)
    for number, key in enumerate((b"a", b"b", b"c")):
        follower.hear(AppendEntries(5, number, 5 if number else 0, (5,), (key,), 0))
    follower.engine.raft_log.apply(0, 3, [HEAD + b"old"], [b"\3" + bytes(7) + b"v"])
    follower.commit()
    random = Random(seed)
    parts = [part(0, b"a", is_last=False), part(1, b"b", is_last=False), part(2, b"c")]
    for payload in parts[: random.randint(1, 3)]:
        follower.take(payload)
        if random.random() < 0.5:
            follower.commit()
    again = Follower(follower.disk.crash(random))
    whole = again.group.log.applied_index
    assert again.keys == ([b"a", b"b", b"c"] if whole == 10 else [b"old"] if whole == 3 else [])
    assert whole in (3, 10) or again.group.log.learner_generation or not again.group.log.is_complete


def test_learner_reports_lost_entries() -> None:
    follower = Follower()
    first = follower.hear(AppendEntries(5, 0, 0, (5, 5), (b"", b""), 0)).learner_generation
    follower.take(part(0, b"k"))
    assert follower.group.log.learner_generation > first


def test_snapshot_of_a_replica_without_entries_can_be_installed() -> None:
    engine = engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=lambda: 0.0)
    log = GroupLog(engine.raft_log, 0, 1)
    log.append(1, [1], [b""])
    log.begin_snapshot(0, 0)
    log.end_snapshot()
    assert (log.is_complete, log.last_index) == (True, 0)


def test_leader_resends_acknowledged_entries_that_a_follower_lost() -> None:
    engine = engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=lambda: 0.0)
    log = GroupLog(engine.raft_log, 0, 1)
    log.save_hard_state(5, 1)
    log.append(1, [5] * 20, [b""] * 20)
    leader_state = LeaderState(log, [ME], 0.0, {}, 0.0)
    leader_state.handle_append_response(leader_state.progress[ME], AppendResponse(5, 20, True))
    leader_state.handle_append_response(
        leader_state.progress[ME], AppendResponse(5, 20, False, hint_index=10, hint_term=5)
    )
    message = leader_state.next_append(ME, 0)
    assert isinstance(message, AppendEntries)
    assert (message.previous_index, len(message.entries)) == (10, 10)
    assert leader_state.progress[ME].match_index == 10


def test_promoted_learner_votes_for_no_other_leader_in_its_term() -> None:
    follower = Follower()
    follower.hear(Heartbeat(5, 1, 0, 0, follower.group.log.learner_generation))
    assert (follower.group.log.learner_generation, follower.group.log.vote) == (0, LEADER + 1)


def test_learner_is_promoted_despite_a_late_response_from_before_its_restart():
    log, start = Follower(is_voter=True).group.log, 77
    leader = LeaderState(log, [LEADER], 0.0, {}, 0.0)
    assert leader.record_response(LEADER, start, 1.0)
    follower = leader.progress[LEADER]
    follower.promotion_index = follower.match_index = 1
    leader.record_response(LEADER, 0, 1.1)
    ((_, heartbeat),) = leader.start_heartbeat_round(1.2, Timing(), commit=1)
    assert heartbeat.promoted_learner_id == start


@pytest.mark.parametrize(("voter_round", "match_index", "promoted"), [(4, 1, 77), (3, 1, 0), (4, 0, 0)])
def test_promotion_without_a_commit_needs_the_entry_and_a_later_round_of_the_voters(voter_round, match_index, promoted):
    leader = LeaderState(Follower(is_voter=True).group.log, [NodeIndex(0), NodeIndex(1)], 0.0, {}, 0.0)
    leader.record_response(NodeIndex(0), 77, 1.0)
    learner, voter = leader.progress.values()
    leader.round = learner.round = learner.promotion_round = 4
    learner.promotion_index, learner.match_index, voter.round = 1, match_index, voter_round
    (_, heartbeat), _ = leader.start_heartbeat_round(1.2, Timing(), commit=0)
    assert heartbeat.promoted_learner_id == promoted


def test_snapshot_replaces_corrupt_records_and_the_follower_remains_a_voter(monkeypatch) -> None:
    follower = Follower(is_voter=True)
    follower.engine.apply([HEAD + b"old"], [b"unreadable"])
    follower.commit()
    read_slice = range_removal.read_slice

    def read_corrupt_slice(*arguments):
        if b"old" in follower.keys:
            raise CorruptionError("the block fails its check", "table", 0)
        return read_slice(*arguments)

    monkeypatch.setattr(range_removal, "read_slice", read_corrupt_slice)
    monkeypatch.setattr(range_removal, "has_slow_range_deletions", lambda engine: False)
    follower.take(part(0, b"k"))
    follower.store.continue_removals(1.0, Effects())
    follower.commit()
    assert follower.keys == [b"k"]
    assert (follower.group.log.is_complete, follower.group.log.learner_generation) == (True, 0)
