"""The simulator notices two topology documents of one lineage and epoch."""

import pytest

from kvbus.cluster.paxos import Paxos
from tests.sim.support.worlds import founding_disk, settled_world


def set_weight(world, via, weight):
    client = world.open_plain_client(via)
    world.timeline.run(0.5)
    client.ask({"op": "admin.weigh", "name": "n1", "weight": weight}, lambda reply: None, patience=1.0)
    world.timeline.run(0.5)


def test_second_document_of_an_epoch_fails_the_run(monkeypatch):
    world = settled_world(4, partitions=1)
    monkeypatch.setattr(Paxos, "_has_quorum", lambda paxos: True)
    world.partition("n1,n2 | n3,n4")
    set_weight(world, "n1", 2.0)
    with pytest.raises(AssertionError, match="n3 and n1 have different documents"):
        set_weight(world, "n3", 3.0)


def test_cluster_that_starts_from_empty_disks_may_choose_other_documents():
    world = settled_world(3, partitions=1)
    set_weight(world, "n1", 2.0)
    for name in world.names:
        world.kill(name)
        world.processes[name].disk = founding_disk()
    for name in world.names:
        world.start(name)
    world.settle()
    set_weight(world, "n1", 3.0)
    assert world.topology.members[0].weight == 3.0
