"""Reads of an AP partition whose replicas are all lost are degraded for as long as the loss is on record."""

from dataclasses import replace

import pytest

from kvbus.backup import page_writer
from kvbus.core.keyspace import Keyspace
from kvbus.errors import NoQuorum
from kvbus.sim.disk import MemoryDisk
from tests.sim import watchers
from tests.sim.node_requests import ask, order
from tests.sim.saved_keyspace import SavedKeyspace
from tests.sim.worlds import settled_world

KEYS = [b"{%d}" % number for number in range(40)]


def filled_world(**settings):
    keyspaces = {"default": Keyspace(name="default", **settings)}
    world = settled_world(6, copysets=True, partitions=8, keyspaces=keyspaces, run_seconds=3)
    world.client().put_many(dict.fromkeys(KEYS, b"old"), raise_on_error=True)
    return world


def lose_owners(world):
    """Empty the owners of the first key. Return a lost key, an intact key and a node that has its data."""
    names = world.owners("default", KEYS[0])
    for name in names:
        world.kill(name)
    world.timeline.run(20)
    for name in names:
        world.roll_back(name, MemoryDisk())
    world.timeline.run(30)
    intact = next(key for key in KEYS if world.owners("default", key)[0] not in names)
    return KEYS[0], intact, world.owners("default", intact)[0]


def accept_loss(world, via):
    order(world, via, "accept_loss", epoch=ask(world, via, "topology")["losses"]["epoch"])
    world.timeline.run(10)


@pytest.mark.parametrize("settings", [{}, {"availability": "quorum"}, {"typed": True}], ids=str)
def test_reads_are_degraded_with_any_quorum_until_the_loss_is_accepted(settings):
    world = filled_world(placement="tags", **settings)
    lost, intact, survivor = lose_owners(world)
    for client in (world.client(survivor), world.client(world.owners("default", lost)[0]), world.client()):
        for options in ({}, {}, {}, {"cl": "all"}, {"r": 1}):
            for key, expected in ((lost, ([], True)), (intact, ([b"old"], False))):
                reply, page = client.get(key, **options), client.scan_page(key, **options)
                assert (reply.values, reply.degraded) == expected
                assert page.degraded == expected[1]
            assert client.get_many([intact, lost], **options)[1].degraded
            world.timeline.run(0.5)
    assert not client.put(lost, b"new").degraded
    reply, entries = client.get(lost), client.scan(with_values=True)
    assert (reply.values, reply.degraded) == ([b"new"], True)
    assert {entry.key: entry.values for entry in entries}[lost] == [b"new"]
    assert entries.degraded
    accept_loss(world, survivor)
    assert not client.get(lost).degraded
    assert not client.scan_page().degraded


def test_partition_with_the_same_owners_is_not_degraded():
    world = filled_world(placement="tags")
    client, owners = world.client(), set(world.owners("default", KEYS[0]))
    lost = world.partition_of("default", KEYS[0])
    neighbour = next(
        key
        for key in KEYS
        if set(world.owners("default", key)) == owners and world.partition_of("default", key) != lost
    )
    for process in world.processes.values():
        state = process.node.topology.state
        process.node.topology.state = replace(state, losses=replace(state.losses, partitions=frozenset({lost})))
    for key in (KEYS[0], neighbour):
        assert client.get(key).degraded == client.scan_page(key).degraded == (key == KEYS[0])


def test_restore_of_missing_keys_names_the_command_that_it_waits_for(monkeypatch):
    monkeypatch.setattr(page_writer, "_BACKOFF_SECONDS", ())
    world = filled_world()
    saved = SavedKeyspace(world)
    lost, _, survivor = lose_owners(world)
    with pytest.raises(NoQuorum, match="run kvbus accept-loss"):
        saved.restore(if_absent=True)
    accept_loss(world, survivor)
    saved.restore(if_absent=True)
    assert world.client().get(lost).values == [b"old"]


def test_watch_reports_no_deletion_before_the_loss_is_accepted():
    world = filled_world()
    watch = watchers.start(world.open_shell(routing="topology"), KEYS[0])
    world.timeline.run(3)
    assert watchers.read(watch) == [(KEYS[0], b"old")]
    _, _, survivor = lose_owners(world)
    assert watchers.read(watch) == []
    accept_loss(world, survivor)
    assert watchers.read(watch) == [(KEYS[0], None)]
