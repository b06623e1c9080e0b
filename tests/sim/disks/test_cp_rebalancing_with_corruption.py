"""A CP replica moves although its source, its target or its leader is corrupt, empty or out of disk space."""

import pytest

from kvbus.sim.disk import MemoryDisk
from kvbus_modes.cp.raft.corrupt_replicas import CorruptReplicas
from kvbus_modes.cp.rebalancing.rebalancer import CpRebalancer
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.rebalancing import (
    VALUES,
    assert_replicas_have,
    cluster,
    corrupt,
    finish,
    leave,
    replicas_of,
    roles,
    wait_for,
    write,
)

pytestmark = pytest.mark.tier("nightly")


NEWER = {key: value[::-1] for key, value in VALUES.items()}


@pytest.fixture
def no_rebuild(monkeypatch):
    """Disable the rebuild of corrupt replicas, as happens while their group cannot spare a voter."""
    monkeypatch.setattr(CorruptReplicas, "suspect", lambda *given: None)


@pytest.mark.parametrize("share", [0.001, 0.6, 1], ids=["first block", "later block", "footer"])
@pytest.mark.parametrize("rank", [0, 2], ids=["leader", "follower"])
def test_a_corrupt_source_is_decommissioned(no_rebuild, rank, share):
    world = cluster("cp")
    source = roles(world)[0][rank]
    corrupt(world, source, share)
    world.timeline.run(10)
    leave(world, source)
    finish(world)
    assert_replicas_have(world, VALUES)


@pytest.mark.parametrize("seed", range(3))
def test_a_corrupt_source_of_many_groups_is_decommissioned_under_writes(seed):
    world = cluster("cp", partitions=8, seed=seed)
    corrupt(world, "n4", 0.2 + 0.3 * seed)
    leave(world, "n4")
    values = dict(VALUES)
    for key in list(VALUES)[::10]:
        values[key] = NEWER[key]
        write(world, {key: NEWER[key]})
        world.timeline.run(0.1)
    finish(world, 90)
    assert_replicas_have(world, values)


def test_the_vote_of_a_corrupt_source_moves_while_another_member_is_down(no_rebuild):
    world = cluster("cp", 5)
    (healthy, down, source), _ = roles(world)
    world.change_members("admin.weigh", {"name": healthy, "weight": 1.001})
    wait_for(world, lambda: not world.pending_admin_commands)
    corrupt(world, source)
    world.kill(down)
    world.timeline.run(3)
    leave(world, source)
    finish(world)
    write(world, NEWER, healthy)
    world.start(down)
    assert_replicas_have(world, NEWER)


def test_a_corrupt_source_that_lags_behind_its_target_is_decommissioned(no_rebuild):
    world = cluster("cp")
    (leader, _, source), _ = roles(world)
    corrupt(world, source)
    world.cut([(leader, source)])
    world.timeline.run(3)
    write(world, NEWER, leader)
    leave(world, source)
    wait_for(world, lambda: source not in roles(world)[0] and not world.is_rebalancing())
    world.heal()
    finish(world)
    assert_replicas_have(world, NEWER)


@pytest.mark.parametrize("corrupt_rank", [0, 1])
def test_a_lost_replica_is_copied_from_the_owner_that_is_intact(no_rebuild, corrupt_rank):
    world = cluster("cp")
    owners, _ = roles(world)
    corrupt(world, owners[corrupt_rank])
    world.kill(owners[2])
    world.timeline.run(3)
    leave(world, owners[2], lost=True, force=True)
    finish(world)
    target = next(name for name in world.members() if name not in owners)
    digests = world.digests("default")
    assert digests[target] == digests[owners[1 - corrupt_rank]]


def test_corrupt_sole_replica_is_not_moved():
    world = cluster("cp", 2, replicas=1)
    (source,), _ = roles(world)
    corrupt(world, source)
    leave(world, source)
    world.timeline.run(20)
    assert roles(world)[0] == [source]
    assert world.client(source).get(min(VALUES)).values == [VALUES[min(VALUES)]]
    assert any(event == "damaged" for _, _, event, _ in world.trace.events)


def test_a_corrupt_target_copies_the_replica_again(no_rebuild, monkeypatch):
    world = cluster("cp")
    (leader, _, source), target = roles(world)
    with monkeypatch.context() as patch:
        patch.setattr(CpRebalancer, "has_copied", lambda *given: False)
        leave(world, source)
        wait_for(world, lambda: replicas_of(world, target).rebalancer.target.has_copied(0))
        corrupt(world, target)
        with world.client(leader) as client:
            for key in list(VALUES)[::4]:
                client.cas(key, VALUES[key], rev=client.get(key).rev)
        world.timeline.run(2)
    finish(world)
    assert_replicas_have(world, VALUES)


def test_a_corrupt_leader_lets_another_member_send_the_snapshot(monkeypatch):
    world = cluster("cp", 3)
    leader, _, emptied = world.owners("default", b"any")
    corrupt(world, leader)
    wait_for(world, lambda: replicas_of(world, leader).groups and replicas_of(world, leader).groups[0].leader_state)
    # The search for expired keys reads a group only once, so it misses corruption that appears later.
    monkeypatch.setattr(replicas_of(world, leader)._expiry_collector, "poll", lambda *given: (0, []))
    replicas_of(world, leader).corrupt_replicas._scans.clear()
    world.kill(emptied)
    world.processes[emptied].disk = MemoryDisk()
    world.timeline.run(16)
    world.start(emptied)
    world.timeline.run(40)
    assert_replicas_have(world, VALUES)


def test_a_source_that_is_stuck_as_a_learner_is_replaced_from_the_other_owners(monkeypatch):
    limit_logs(monkeypatch, 10_000)
    world = cluster("cp")
    (_, _, source), target = roles(world)
    world.kill(source)
    disk = world.processes[source].disk = MemoryDisk()
    world.timeline.run(16)
    world.start(source)
    disk.capacity_bytes = sum(len(file.data) for file in disk.files.values()) + 50_000
    leave(world, source)
    wait_for(world, lambda: target in roles(world)[0] and not world.is_rebalancing())
    disk.capacity_bytes = None
    finish(world)
    assert_replicas_have(world, VALUES)


@pytest.mark.parametrize("phase", ["before", "taking over"])
@pytest.mark.parametrize("role", ["source", "target"])
@pytest.mark.parametrize("mode", ["cp", "ap"])
def test_rebalance_finishes_when_a_full_disk_has_space_again(mode, role, phase):
    world = cluster(mode)
    (other, _, source), target = roles(world)
    disk = world.processes[source if role == "source" else target].disk
    leave(world, source)
    if phase == "taking over":
        wait_for(world, lambda: world.topology.state.moves)
    disk.capacity_bytes = 0
    write(world, NEWER, other)
    world.timeline.run(10)
    disk.capacity_bytes = None
    finish(world)
    assert_replicas_have(world, NEWER)
