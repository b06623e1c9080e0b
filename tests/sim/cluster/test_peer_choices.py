"""Each place that chooses a peer avoids each kind of impaired member, and still uses it as the last resort.

A place is a function that builds a cluster, passes the choosing node to ``prepare``, and returns the chosen peers.
"""

from functools import cache

import pytest

from kvbus.config.data_centres import Sites
from kvbus.consensus.messages import Output
from kvbus.core.health.signals import Impairment
from kvbus.core.keyspace import Keyspace
from kvbus.store.disk_reserve import DiskReserve
from kvbus.torture.checks.raft_invariants import raft_groups_of
from kvbus_modes.ap import frames as ap
from kvbus_modes.cp import frames as cp
from tests.sim.support.disk_faults import ask
from tests.sim.support.rebalancing import finish, leave, replicas_of
from tests.sim.support.worlds import settled_world

KEY = b"key"


def cluster(nodes, mode, run_seconds=0.5, sites=None, **settings):
    keyspaces = {"default": Keyspace(name="default", mode=mode, **settings)}
    return settled_world(
        nodes, seed=1, partitions=1, raft_groups=1, keyspaces=keyspaces, sites=sites, run_seconds=run_seconds
    )


def record_receivers(world, name, kind):
    """Return a list that collects the peers to which a node sends a frame of ``kind``, as one list for each step."""
    node, receivers = world.processes[name].node, []
    step = node.step

    def recording_step(tick, out):
        step(tick, out)
        if peers := [peer for peer, frames in out.peer_frames.items() if any(each[0] == kind for each in frames)]:
            receivers.append(peers)

    node.step = recording_step
    return receivers


def receivers_of(world, name, prepare, kind, call):
    prepare(world.processes[name].node)
    receivers, client = record_receivers(world, name, kind), world.client(name)
    for _ in range(4):
        call(client)
    return receivers


def flat(receivers):
    return [peer for peers in receivers for peer in peers]


def outsider(world):
    return next(name for name in world.names if name not in world.owners("default", KEY))


def leader(world):
    return next(each.index for each in world.processes.values() if each.is_up and leads(each))


def leads(process):
    return process.node.modes["cp"].status()["leaders"]


def ap_read(prepare):
    return flat(receivers_of(cluster(3, "ap"), "n1", prepare, ap.READ, lambda client: client.get(KEY)))


def ap_scan(prepare):
    return flat(receivers_of(cluster(3, "ap"), "n1", prepare, ap.SCAN, lambda client: list(client.scan())))


def ap_forward(prepare):
    world = cluster(4, "ap")
    return flat(receivers_of(world, outsider(world), prepare, ap.FORWARD, lambda client: client.put(KEY, b"v")))


def ap_fallback(prepare):
    world = cluster(5, "ap")
    coordinator, *others = world.owners("default", KEY)
    for name in others:
        world.kill(name)
    world.timeline.run(0.1)
    return flat(receivers_of(world, coordinator, prepare, ap.WRITE, lambda client: client.put(KEY, b"v")))


def ap_relay(prepare):
    world = cluster(4, "ap", sites=Sites.read("east=2,west=2"), n=4)
    world.client("n1").put(KEY, b"v")
    world.timeline.run(0.5)
    receivers = flat(receivers_of(world, "n1", prepare, ap.WRITE, lambda client: client.put(KEY, b"v")))
    return [peer for peer in receivers if world.name_of(peer) != "n2"]


def cp_forward(prepare):
    world = cluster(4, "cp")
    return flat(receivers_of(world, outsider(world), prepare, cp.FORWARD, lambda client: client.put(KEY, b"v")))


def cp_read_index(prepare):
    world = cluster(3, "cp")
    receivers = receivers_of(world, world.name_of(leader(world)), prepare, cp.READ_INDEX, lambda each: each.get(KEY))
    # The leader also asks both followers at once, which is no choice.
    return flat([peers for peers in receivers if len(peers) == 1])


def cp_replica_source(prepare):
    world = cluster(4, "cp")
    prepare(world.processes[outsider(world)].node)
    receivers = record_receivers(world, outsider(world), cp.REPLICA_TRANSFER)
    world.change_members("admin.replicas", {"replicas": 4})
    world.timeline.run(10, until=lambda: bool(receivers))
    return flat(receivers)


def leadership_at_stop(prepare):
    world = cluster(3, "cp")
    name = world.name_of(leader(world))
    prepare(world.processes[name].node)
    world.stop(name)
    world.timeline.run(0.2)
    return [each.index for each in world.processes.values() if each.is_up and leads(each)]


def return_of_leadership(prepare):
    world = cluster(3, "cp")
    preferred = world.owners("default", KEY)[0]
    world.stop(preferred)
    world.timeline.run(0.5)
    prepare(world.processes[world.name_of(leader(world))].node)
    world.start(preferred)
    world.timeline.run(8)
    return [leader(world)]


REQUESTS = (ap_read, ap_scan, ap_forward, ap_fallback, ap_relay, cp_forward, cp_read_index, cp_replica_source)
LEADERSHIP = (leadership_at_stop, return_of_leadership)


def impairing(impairment, peers):
    """Return a ``prepare`` that keeps the mask ``peers`` impaired, whatever the node's own detectors find."""

    def prepare(node):
        mark, others = node.links.mark, peers & ~(1 << node.links.me)
        node.links.mark = lambda kind, mask: mark(kind, mask | others if kind is impairment else mask)
        node.links.mark(impairment, 0)

    return prepare


@cache
def usual_choices(place):
    return place(lambda node: None)


@pytest.mark.parametrize("impairment", Impairment, ids=lambda each: each.name.lower())
@pytest.mark.parametrize("place", REQUESTS + LEADERSHIP)
def test_impaired_peer_is_not_chosen(place, impairment):
    usual = usual_choices(place)
    chosen = place(impairing(impairment, 1 << usual[0]))
    if impairment is Impairment.FULL and place in REQUESTS:
        assert chosen == usual
    else:
        assert usual[0] not in chosen
        assert chosen or place is cp_read_index


@pytest.mark.parametrize("place", [*(each for each in REQUESTS if each is not cp_read_index), leadership_at_stop])
def test_usual_order_applies_if_all_peers_are_on_probation(place):
    assert place(impairing(Impairment.PROBATION, 0b11111)) == usual_choices(place)


def put_through_outsider(world):
    client = world.client(outsider(world))
    for _ in range(4):
        assert not client.put(KEY, b"v").degraded
    assert client.get(KEY).value == b"v"


@pytest.mark.parametrize("count", [1, 3])
def test_replica_with_bad_links_leaves_a_forwarded_write_to_another_one_if_possible(count):
    world = cluster(4, "ap")
    owners = world.owners("default", KEY)[:count]
    for name in owners:
        impairing(Impairment.PROBATION, 0b1111)(world.processes[name].node)
    writes = [record_receivers(world, name, ap.WRITE) for name in owners]
    put_through_outsider(world)
    assert sum(map(len, writes)) == (0 if count == 1 else 4)


def test_replica_leaves_a_forwarded_write_to_another_one_even_if_the_cap_hides_its_bad_links():
    world = cluster(4, "ap")
    name, *others = world.owners("default", KEY)
    # These peers are on probation, but no node avoids them.
    world.processes[name].node.links.on_probation = sum(1 << world.processes[other].index for other in others)
    forwards, writes = record_receivers(world, outsider(world), ap.FORWARD), record_receivers(world, name, ap.WRITE)
    put_through_outsider(world)
    assert world.processes[name].index in flat(forwards)
    assert not writes


@pytest.mark.parametrize(("outages", "seconds", "declines"), [(1, 3, True), (1, 12, False), (2, 60, True)])
def test_replica_doubts_its_links_only_after_a_recent_or_repeated_outage(outages, seconds, declines):
    world = cluster(4, "ap")
    name, *others = world.owners("default", KEY)
    me, peers = world.processes[name].index, [world.processes[other].index for other in others]
    ways = [way for peer in peers for way in ((me, peer), (peer, me))]
    for pause in [3] * (outages - 1) + [seconds]:
        world.network.cut(ways)
        world.timeline.run(4)
        world.network.mend(ways)
        world.timeline.run(pause)
    assert world.processes[name].node.links.on_probation.bit_count() == 2
    forwards, writes = record_receivers(world, outsider(world), ap.FORWARD), record_receivers(world, name, ap.WRITE)
    put_through_outsider(world)
    assert me in flat(forwards)
    assert (not writes) == declines


@pytest.mark.parametrize(("lost_links", "declines"), [(1, False), (2, True)])
def test_replica_leaves_a_forwarded_write_to_another_one_while_it_reaches_no_majority(lost_links, declines):
    world = cluster(4, "ap")
    name, *others = world.owners("default", KEY)
    me = world.processes[name].index
    for other in others[:lost_links]:
        world.network.cut([(me, world.processes[other].index), (world.processes[other].index, me)])
    world.timeline.run(4)
    forwards, writes = record_receivers(world, outsider(world), ap.FORWARD), record_receivers(world, name, ap.WRITE)
    put_through_outsider(world)
    assert me in flat(forwards)
    assert (len(flat(forwards)) > 4, not writes) == (declines, declines)


@pytest.mark.parametrize("position", [0, 1])
def test_retried_request_is_relayed_once_if_its_sender_avoids_the_leader_and_one_follower_knows_none(position):
    world = cluster(4, "cp")
    put_through_outsider(world)
    sender, leading = outsider(world), leader(world)
    followers = [name for name in world.owners("default", KEY) if name != world.name_of(leading)]
    impairing(Impairment.PROBATION, 1 << leading)(world.processes[sender].node)
    # This follower has just timed out. It names no leader, but does not yet report its group as leaderless.
    cut_off = world.processes[followers[position]]
    world.network.cut([(leading, cut_off.index), (cut_off.index, leading)])
    raft_groups_of(cut_off)[0].stop(cut_off.clock.monotonic(), Output())
    forwards = {name: record_receivers(world, name, cp.FORWARD) for name in (sender, *followers)}
    world.client(sender).put(KEY, b"v")
    assert len(flat(forwards[sender])) in (1, 2)
    assert flat(forwards[followers[1 - position]]) == [leading]


@pytest.mark.parametrize("position", [0, 1])
def test_follower_relays_no_request_over_a_bad_link_to_its_leader(position):
    world = cluster(4, "cp")
    put_through_outsider(world)
    followers = [name for name in world.owners("default", KEY) if name != world.name_of(leader(world))]
    for name in (outsider(world), followers[position]):
        impairing(Impairment.PROBATION, 1 << leader(world))(world.processes[name].node)
    relayed = [record_receivers(world, name, cp.FORWARD) for name in followers]
    put_through_outsider(world)
    assert not relayed[position]
    assert relayed[1 - position]


@pytest.mark.parametrize("is_full", [False, True])
def test_follower_with_a_full_disk_deposes_no_slow_leader(is_full, monkeypatch):
    world = cluster(3, "cp")
    first = leader(world)
    followers = [each for each in world.processes.values() if each.index != first]
    reserve = replicas_of(world, world.name_of(followers[0].index)).full_disks.reserve
    monkeypatch.setattr(DiskReserve, "is_full", property(lambda self: is_full and self is reserve))
    for follower in followers:
        impairing(Impairment.SLOW, 1 << first)(follower.node)
    leaders = set()
    for _ in range(4):
        world.timeline.run(0.5)
        leaders.add(leader(world))
    assert (leaders == {first}) == is_full


def test_move_of_a_leader_waits_while_the_other_owners_are_slow():
    world = cluster(4, "cp")
    put_through_outsider(world)
    first = world.processes[world.name_of(leader(world))]
    others = sum(1 << each for each in world.topology.raft_owners[0] if each != first.index)
    impairing(Impairment.SLOW, others)(first.node)
    leave(world, world.name_of(first.index))
    world.timeline.run(4)
    assert world.is_rebalancing()
    assert raft_groups_of(first)[0].leader_state
    del first.node.links.mark
    finish(world)


def test_leadership_returns_to_the_preferred_owner_at_most_once_a_minute():
    world = cluster(3, "cp")
    preferred, leaders = world.owners("default", KEY)[0], []
    for _ in range(2):
        world.stop(preferred)
        world.timeline.run(0.5)
        world.start(preferred)
        world.timeline.run(8)
        leaders.append(world.name_of(leader(world)))
    assert leaders[0] == preferred != leaders[1]
    world.timeline.run(55)
    assert world.name_of(leader(world)) == preferred


def test_read_that_waits_for_a_slow_leader_moves_to_its_successor():
    # In a group of three, the follower would serve the read itself.
    keyspaces = {"default": Keyspace(name="default", mode="cp", n=5)}
    world = settled_world(5, seed=1, replicas=5, partitions=1, keyspaces=keyspaces, run_seconds=0.5)
    world.client().put(KEY, b"v")
    first = world.processes[world.name_of(leader(world))]
    followers = [each for each in world.processes.values() if each is not first]
    receive, queued = first.receive_frames, []

    def queue_forwarded_requests(peer, frames):
        queued.extend(frame for frame in frames if frame[0] == cp.FORWARD)
        receive(peer, [frame for frame in frames if frame[0] != cp.FORWARD])

    first.receive_frames = queue_forwarded_requests
    replies = ask(world, world.name_of(followers[0].index), op="scan", deadline_ms=5000)
    assert queued
    assert not replies
    for follower in followers:
        impairing(Impairment.SLOW, 1 << first.index)(follower.node)
    world.timeline.run(1.5)
    assert [reply["keys"] for reply in replies] == [[KEY]]


def test_leader_whose_link_flaps_hands_its_group_to_an_owner_that_only_remembers_an_earlier_outage():
    world = cluster(3, "cp", run_seconds=3)
    first = leader(world)
    flapping, steady = (each for each in world.processes.values() if each.index != first)
    impairing(Impairment.PROBATION, 1 << flapping.index)(steady.node)
    ways, leaders = [(first, flapping.index), (flapping.index, first)], []
    for _ in range(4):
        world.network.cut(ways)
        world.timeline.run(3)
        world.network.mend(ways)
        world.timeline.run(5)
        leaders.append(leader(world))
    assert leaders[2:] == [steady.index] * 2


def coordinators_after_crashes(world, via, names):
    for name in names:
        world.kill(name)
        world.timeline.run(0.5)
        world.start(name)
        world.timeline.run(3)
    receivers = receivers_of(world, via, lambda node: None, ap.FORWARD, lambda client: client.put(KEY, b"v"))
    return {world.name_of(peer) for peer in flat(receivers)}


@pytest.mark.parametrize("position", range(3))
def test_write_is_not_forwarded_to_the_replica_that_failed_last_if_all_are_on_probation(position):
    world = cluster(8, "ap")
    earlier = list(world.owners("default", KEY))
    via, bystander, *_ = (name for name in world.names if name not in earlier)
    last = earlier.pop(position)
    assert coordinators_after_crashes(world, via, [*earlier, last, bystander]) == set(earlier)


def test_write_stays_in_its_data_centre_although_the_local_replica_failed_last():
    dcs = {"n1": "east", "n2": "east", "n3": "west", "n4": "west"}
    world = cluster(4, "ap", sites=Sites(dcs=dcs, witnesses=frozenset(), replicas={"east": 1, "west": 1}), n=2)
    local, remote = sorted(world.owners("default", KEY))
    assert coordinators_after_crashes(world, outsider(world), [remote, local]) == {local}
