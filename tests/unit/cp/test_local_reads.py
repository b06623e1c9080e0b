"""A replica serves a read from its own data only if a majority has confirmed that no newer write can exist."""

from dataclasses import replace
from struct import pack, unpack

import pytest

from kvbus.consensus.messages import Output
from kvbus.core.keyspace import AFTER_ALL
from kvbus.core.quorum import mask_of
from kvbus.core.tick import Effects, Tick
from kvbus.wire.peer_frames import HEAD_BYTES, pack_head, unpack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.requests.group_request import Gets
from kvbus_modes.cp.requests.read_index_reads import ReadIndex
from tests.sim.support.single_group import group_at, one_group


def frames_sent(world, kind):
    """Cut all links silently, and return the list that collects the frames of one kind."""
    for node in world.nodes:
        world.network.silence(node, *world.nodes)
    found = []
    world.network.tap = lambda way, sent: found.extend(frame for frame in sent if frame[0] == kind)
    return found


def deliver(world, sender, receiver, kind, numbers, *, batch=1, epoch=1):
    frame = pack_head(kind, space=0, batch=batch, epoch=epoch) + pack(f"<{len(numbers)}Q", *numbers)
    world.deliver(receiver, lambda tick: tick.frames.append((sender, frame)))
    world.time.run(0.01)


@pytest.mark.parametrize(
    "doubt",
    [None, "other term", "no commit", "missing entry", "entry of an earlier term", "epoch", "sender", "learner"],
)
def test_follower_serves_a_get_only_with_its_leaders_commit_index_and_that_entry(doubt):
    world, (leader, follower, other) = one_group()
    log, questions = group_at(world, follower).log, frames_sent(world, frames.READ_INDEX)
    request = world.send(follower, "get", key=b"k")
    world.time.run(0.01)
    sender, term, commit, epoch = leader, log.term, log.last_index, 1
    match doubt:
        case "other term":
            term += 1
        case "no commit":
            commit = 0
        case "missing entry":
            commit += 1
        case "entry of an earlier term":
            log.append(commit + 1, [term], [b""])
            term, commit = term + 1, commit + 1
            log.save_hard_state(term, 0)
        case "epoch":
            epoch += 1
        case "sender":
            sender = other
        case "learner":
            log.demote()
    batch = unpack_head(questions[0]).batch
    deliver(world, sender, follower, frames.READ_INDEX_ANSWER, [0, term, commit], batch=batch, epoch=epoch)
    assert world.replies.get(request, {}).get("values") == (None if doubt else [b"old"])


def begin_term(group):
    """Put a leader into the state in which the first entry of its term is not committed yet."""
    group.leader_state.noop_index = group.propose([b""], Output())


@pytest.mark.parametrize("role", ["leader", "new leader", "follower"])
def test_only_a_leader_that_has_committed_in_its_term_reports_a_commit_index(role):
    world, (leader, follower, other) = one_group()
    asked, answers = follower if role == "follower" else leader, frames_sent(world, frames.READ_INDEX_ANSWER)
    group = group_at(world, asked)
    if role == "new leader":
        begin_term(group)
    deliver(world, other, asked, frames.READ_INDEX, [0])
    _, term, commit = unpack("<3Q", answers[0][HEAD_BYTES:])
    assert (term, commit) == (group.log.term, group.commit_index if role == "leader" else 0)


@pytest.mark.parametrize("is_new", [False, True])
def test_leader_serves_a_confirmed_get_only_after_a_commit_in_its_term(is_new):
    world, (leader, follower, _) = one_group()
    group, questions = group_at(world, leader), frames_sent(world, frames.READ_INDEX)
    if is_new:
        begin_term(group)
    request = world.send(leader, "get", key=b"k")
    world.time.run(0.01)
    batch = unpack_head(questions[0]).batch
    deliver(world, follower, leader, frames.READ_INDEX_ANSWER, [0, group.log.term, 0], batch=batch)
    assert (request in world.replies) is not is_new


@pytest.mark.parametrize("doubt", [None, "minority", "stranger", "new leader", "learner", "unapplied entry"])
def test_direct_get_is_served_only_by_a_current_leader_with_a_majority_of_voters(doubt):
    world, (leader, follower, _) = one_group()
    group, quorum = group_at(world, leader), [leader, follower]
    match doubt:
        case "minority":
            quorum = [leader]
        case "stranger":
            quorum = [leader, 3]
        case "new leader":
            begin_term(group)
        case "learner":
            group.log.demote()
        case "unapplied entry":
            group.commit_index += 1
    result = direct_get(world, leader, quorum)
    assert (result and result.values) == (None if doubt else [b"old"])


def engine_key(world, node):
    return next(key for key, _ in world.engines[node].scan(b"", AFTER_ALL) if key.endswith(b"k"))


def direct_get(world, node, quorum, **keyspace):
    reader, tick = world.nodes[node].modes["cp"].direct_reader, Tick(world.time.now, 0)
    return reader.read(replace(world.keyspace, **keyspace), engine_key(world, node), mask_of(quorum), tick, Effects())


def test_half_of_the_voters_confirm_no_direct_get():
    world, (leader, follower) = one_group(2)
    assert direct_get(world, leader, [leader]) is None
    assert direct_get(world, leader, [leader, follower])


def test_direct_get_adds_the_keyspaces_base_to_the_revision():
    world, nodes = one_group()
    revision = direct_get(world, nodes[0], nodes, rev_base=1000).token
    assert revision == world.ask(0, "get", key=b"k")["rev"] + 1000


def test_learner_confirms_no_term_for_a_direct_get():
    world, (_, follower, _) = one_group()
    reader, log = world.nodes[follower].modes["cp"].direct_reader, group_at(world, follower).log
    assert reader.stamp(engine_key(world, follower), Effects()) == log.term
    log.demote()
    assert reader.stamp(engine_key(world, follower), Effects()) is None


@pytest.mark.parametrize("doubt", [None, "learner", "behind", "expired"])
def test_replica_serves_a_part_of_a_confirmed_scan_only_while_its_data_is_current(doubt):
    """Only the leader may report an expired value as absent, after it has committed the removal."""
    world, (leader, follower, _) = one_group()
    world.ask(leader, "put", key=b"k", value=b"new", ttl_ms=60_000)
    world.time.run(1)
    log = group_at(world, follower).log
    if doubt == "learner":
        log.demote()
    read_index = ReadIndex(log.applied_index + (doubt == "behind"), 1 << 60 if doubt == "expired" else 0, 0.0)
    request = Gets(world.keyspace.space, 0, 1000, [engine_key(world, follower)])
    results = world.nodes[follower].modes["cp"]._read_index_reads.read_confirmed(request, read_index, 0.0)
    assert (results and results[0][1]) == (None if doubt else [b"new"])
