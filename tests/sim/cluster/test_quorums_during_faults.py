"""Quorums that grow, new Raft groups and leaders must not depend on a member or a link that has failed."""

import pytest

from kvbus.core.health.signals import PROBATION_SECONDS
from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World
from kvbus_modes.ap.frames import READ, SCAN
from kvbus_modes.ap.mode import PROBE_INTERVAL_SECONDS
from kvbus_modes.ap.repair.anti_entropy_frames import CHANGED
from kvbus_modes.ap.repair.rebalancing import Rebalancer
from tests.sim.support.disk_faults import ask
from tests.sim.support.membership import KEYS
from tests.sim.support.node_requests import order
from tests.sim.support.rebalancing import VALUES, assert_readable, cluster, finish, replicas_of, roles, wait_for, write
from tests.sim.support.rebuilds import is_ready, wait_until_ready
from tests.sim.support.worlds import settled_world

NEW_VALUES = dict.fromkeys(KEYS, b"new")


def strict_cluster(mode):
    world = cluster(mode, 4, gossip_seconds=0.3)
    settings = {"r": "quorum", "w": "quorum", "availability": "quorum"} if mode == "ap" else {}
    order(world, "n1", "keyspace", name="default", **settings)
    owners, added = roles(world)
    return world, sorted(owners), added


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_replica_is_added_only_when_the_owners_can_form_the_larger_quorum(mode):
    world, owners, _ = strict_cluster(mode)
    world.kill(owners[2])
    order(world, "n1", "replicas", replicas=4)
    world.timeline.run(10)
    assert len(world.topology.owners[0]) == 3
    write(world, NEW_VALUES)
    world.start(owners[2])
    finish(world)
    assert len(world.topology.owners[0]) == 4


def test_raft_group_does_not_grow_while_a_member_has_a_full_disk():
    world, owners, _ = strict_cluster("cp")
    disk = world.processes[owners[2]].disk
    disk.size_bytes = sum(len(file.data) for file in disk.files.values())
    world.timeline.run(5)
    order(world, "n1", "replicas", replicas=4)
    world.timeline.run(10)
    assert len(world.topology.owners[0]) == 3
    write(world, NEW_VALUES)


def test_added_ap_replica_counts_although_an_owner_fails_during_the_takeover():
    world, owners, _ = strict_cluster("ap")
    order(world, "n1", "replicas", replicas=4)
    wait_for(world, lambda: len(world.topology.owners[0]) == 4)
    world.kill(owners[2])
    finish(world, 5)
    write(world, NEW_VALUES)
    assert_readable(world, VALUES | NEW_VALUES)


def test_added_ap_replica_does_not_count_with_the_data_of_a_minority():
    world, owners, added = strict_cluster("ap")
    order(world, "n1", "replicas", replicas=4)
    wait_for(world, lambda: len(world.topology.owners[0]) == 4)
    world.kill(owners[1])
    world.kill(owners[2])
    world.timeline.run(5)
    assert not world.processes[added].node.modes["ap"].has_taken(0)


def hold_frames(process, *kinds):
    """Keep frames of ``kinds`` from a node, and return a function that delivers them and ends the fault."""
    receive, held = process.receive_frames, []

    def receive_others(peer, frames):
        held.extend((peer, frame) for frame in frames if frame[0] in kinds)
        receive(peer, [frame for frame in frames if frame[0] not in kinds])

    def release():
        assert held
        process.receive_frames = receive
        for peer, frame in held:
            receive(peer, [frame])

    process.receive_frames = receive_others
    return release


def test_takeover_that_a_topology_change_interrupts_continues_at_once():
    world, owners, added = strict_cluster("ap")
    world.change_members("admin.replicas", {"replicas": 4})
    mode = world.processes[added].node.modes["ap"]
    wait_for(world, lambda: mode.has_copied(0))
    releases = [hold_frames(world.processes[name], CHANGED) for name in owners]
    wait_for(world, lambda: not mode.has_taken(0))
    order(world, "n1", "keyspace", name="other", mode="ap")
    world.timeline.run(0.3)
    for release in releases:
        release()
    world.timeline.run(0.1)
    assert mode.has_taken(0)


@pytest.mark.parametrize("fields", [{"op": "get", "key": min(VALUES)}, {"op": "scan", "prefix": min(VALUES)}])
def test_read_that_waits_for_a_faulty_owner_uses_an_added_replica_after_its_takeover(fields, monkeypatch):
    world, owners, _ = strict_cluster("ap")
    with monkeypatch.context() as patch:
        patch.setattr(Rebalancer, "_finish_takeover_if_drained", lambda self, partition: None)
        order(world, "n1", "replicas", replicas=4)
        wait_for(world, lambda: len(world.topology.owners[0]) == 4)
        hold_frames(world.processes[owners[2]], READ, SCAN)
        replies = ask(world, owners[0], 1.0, deadline_ms=20_000, **fields)
        assert not replies
    finish(world, 3)
    # The reads in flight are checked with each probe. The second attempt may then need a hedged request.
    world.timeline.run(PROBE_INTERVAL_SECONDS + 0.3)
    assert [reply["ok"] for reply in replies] == [True]


@pytest.mark.parametrize("seed", range(3))
def test_first_write_of_a_new_cluster_survives_the_loss_of_its_leader(seed):
    world = World(3, seed=seed, partitions=1, keyspaces={"default": Keyspace(name="default", mode="cp")})
    world.client("n1").put(b"k", b"v")
    leader = world.name_of(replicas_of(world, "n1").groups[0].leader)
    world.kill(leader)
    world.timeline.run(3)
    assert world.client(next(name for name in world.names if name != leader)).get(b"k").values == [b"v"]


def test_member_that_reaches_all_others_leads_while_a_link_is_broken():
    world = cluster("cp", 3)
    first, restarted, bridge = world.owners("default", b"any")
    world.partition(f"{first},{bridge} | {restarted},{bridge}")
    world.kill(restarted)
    world.start(restarted)
    wait_for(world, lambda: is_ready(world, restarted), 12)
    group = replicas_of(world, bridge).groups[0]
    term = group.log.term
    world.timeline.run(70)
    assert (world.name_of(group.leader), group.log.term) == (bridge, term)
    world.heal()
    wait_for(world, lambda: group.leader == world.topology.index[first], PROBATION_SECONDS + 12)


def test_crash_and_return_of_a_follower_change_no_leader():
    world = cluster("cp", 3)
    first, second, _ = world.owners("default", b"any")
    log = replicas_of(world, first).groups[0].log
    term = log.term
    world.kill(second)
    world.timeline.run(20)
    world.start(second)
    wait_until_ready(world, second)
    world.timeline.run(10)
    assert log.term == term


def test_partitions_grow_although_their_raft_group_has_other_owners():
    world = settled_world(
        7, partitions=8, raft_groups=2, copysets=True, keyspaces={"default": Keyspace(name="default", mode="cp")}
    )
    order(world, "n1", "replicas", replicas=4)
    finish(world, 20)
    assert {len(row) for row in world.topology.owners} == {4}
