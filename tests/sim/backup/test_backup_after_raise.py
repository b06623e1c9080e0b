"""An AP backup has the writes that were acknowledged before or while the replication factor was raised."""

import pytest

from kvbus.errors import NoQuorum
from kvbus.sim.network import BadLine
from tests.sim.support.backups import back_up
from tests.sim.support.node_requests import order
from tests.sim.support.rebalancing import cluster, wait_for

ROW = (b"late", b"paid", 0)


def before_the_raise(nodes, replicas):
    world = cluster("ap", nodes, replicas=replicas, gossip_seconds=0.1, repair_seconds=3600)
    order(world, "n1", "keyspace", name="default", r="quorum", w="quorum")
    return world


@pytest.mark.parametrize(("before", "after"), [(1, 2), (3, 4), (3, 5)])
def test_backup_is_refused_while_a_new_replica_lacks_the_writes_of_unreachable_owners(before, after):
    world = before_the_raise(after, before)
    holders = world.owners("default", b"late")[: before // 2 + 1]
    world.change_members("admin.replicas", {"replicas": after})
    others = [name for name in world.names if name not in holders]
    wait_for(world, lambda: all(world.processes[name].topology.state.moves for name in others))
    for name in holders:
        world.kill(name)
    with pytest.raises(NoQuorum, match=f"no reply from {holders[0]}"):
        back_up(world)


def test_backup_does_not_miss_a_write_that_only_the_old_quorum_stored():
    world = before_the_raise(4, 3)
    coordinator, *holders = world.owners("default", ROW[0])
    client, admin, replies = world.open_plain_client(coordinator), world.open_plain_client(holders[0]), []
    world.timeline.run(1)
    # The coordinator cannot store the write, which reaches the other owners after the new owner has read their data.
    disk = world.processes[coordinator].disk
    disk.capacity_bytes = 0
    world.rule([(coordinator, name) for name in holders], BadLine(delay=3.0))
    client.ask({"op": "put", "key": ROW[0], "value": ROW[1], "w": 2, "deadline_ms": 9000}, replies.append, patience=10)
    world.timeline.run(0.01)
    disk.capacity_bytes = None
    admin.ask({"op": "admin.replicas", "replicas": 4}, lambda reply: None, patience=10)
    wait_for(world, lambda: bool(replies))
    assert replies[0]["ok"]
    assert len(world.topology.owners[0]) == 4
    assert not world.is_rebalancing()
    for name in holders:
        world.kill(name)
    with pytest.raises(NoQuorum, match=f"only on {', '.join(sorted(holders))}"):
        back_up(world)
    world.start(holders[0])
    world.timeline.run(3)
    assert ROW in back_up(world)[1]["default"]
