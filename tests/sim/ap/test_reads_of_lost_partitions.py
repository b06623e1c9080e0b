"""Requests to an AP partition whose majority is lost are degraded or refused while the loss is on record."""

from dataclasses import replace
from functools import partial

import pytest

from kvbus.backup import page_writer
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.losses import Losses
from kvbus.errors import NoQuorum
from kvbus.ports.mode import DataState
from kvbus.sim.disk import MemoryDisk
from tests.sim.support import watchers
from tests.sim.support.node_requests import ask, order
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.worlds import settled_world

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


def record_loss(world, key, names=None, kind="partitions"):
    """Give the nodes a topology in which only the partition of ``key`` is lost."""
    for name in names or world.names:
        topology = world.processes[name].node.topology
        after = topology.state.next()
        losses = Losses(**{kind: frozenset({world.partition_of("default", key)})}, epoch=after.epoch)
        topology.update(replace(after, losses=losses))


def neighbour_of(world, key):
    """Return a key of another partition that has the same owners."""
    owners, partition = set(world.owners("default", key)), world.partition_of("default", key)
    return next(
        each
        for each in KEYS
        if set(world.owners("default", each)) == owners and world.partition_of("default", each) != partition
    )


def requests(client, key, **options):
    return [
        partial(client.get, key, **options),
        partial(client.scan_page, key, **options),
        partial(client.put, key, b"new", **options),
        partial(client.delete, key, **options),
    ]


def assert_refused(request):
    with pytest.raises(NoQuorum, match="kvbus accept-loss") as refusal:
        request()
    assert refusal.value.details["cause"] == "data_lost"


def test_requests_are_degraded_or_refused_until_the_loss_is_accepted():
    world = filled_world(placement="tags")
    lost, intact, survivor = lose_owners(world)
    for client in (world.client(survivor), world.client(world.owners("default", lost)[0]), world.client()):
        # A client with routes tries direct gets after its first requests.
        for _ in range(3):
            for key, expected in ((lost, ([], True)), (intact, ([b"old"], False))):
                reply, page = client.get(key), client.scan_page(key)
                assert (reply.values, reply.degraded) == expected
                assert page.degraded == expected[1]
            assert client.get_many([intact, lost])[1].degraded
            world.timeline.run(0.5)
        assert_refused(partial(client.get, lost, r=1))
    assert client.put(lost, b"new").degraded
    reply, entries = client.get(lost), client.scan(with_values=True)
    assert (reply.values, reply.degraded) == ([b"new"], True)
    assert {entry.key: entry.values for entry in entries}[lost] == [b"new"]
    assert entries.degraded
    accept_loss(world, survivor)
    assert not client.get(lost, cl="all").degraded
    assert not client.scan_page().degraded


@pytest.mark.parametrize(("kind", "typed"), [("partitions", False), ("weakened", False), ("weakened", True)])
def test_only_the_requests_to_a_lost_partition_are_degraded(kind, typed):
    world = filled_world(placement="tags", typed=typed)
    record_loss(world, KEYS[0], kind=kind)
    for name in world.names[::3]:
        for key in (KEYS[0], neighbour_of(world, KEYS[0])):
            replies = [request() for request in requests(world.client(name), key)]
            assert [reply.degraded for reply in replies] == [key == KEYS[0]] * 4
    assert sum(process.node.metrics.degraded_total for process in world.processes.values()) == 6


@pytest.mark.parametrize(("settings", "options"), [({"availability": "quorum"}, {}), ({}, {"cl": "one"})], ids=str)
def test_only_the_strict_requests_to_a_lost_partition_are_refused(settings, options):
    world = filled_world(placement="tags", **settings)
    lost, neighbour = KEYS[0], neighbour_of(world, KEYS[0])
    record_loss(world, lost, kind="weakened")
    for name in world.names[::3]:
        client = world.client(name)
        assert not any(request().degraded for request in requests(client, neighbour, **options))
        for request in requests(client, lost, **options):
            assert_refused(request)
        replies = client.put_many({neighbour: b"", lost: b""}, raise_on_error=False, **options)
        assert [isinstance(each, NoQuorum) for each in replies] == [False, True]


def with_unrecorded_loss(owners):
    """Return a cluster whose emptied ``owners`` have rebuilt each other. Their loss cannot be recorded without n5."""
    world = filled_world()
    # This change registers the voters, so that the record needs a majority of their original directories.
    order(world, "n1", "keyspace", name="other", mode="ap")
    world.timeline.run(3)
    world.kill("n5")
    world.skip_directory_wait()
    for name in owners:
        world.roll_back(name, MemoryDisk())
    world.timeline.run(10)
    return world


def test_emptied_owners_are_ready_but_answer_no_reads_before_their_loss_is_on_record():
    world = with_unrecorded_loss(owners := ("n1", "n2", "n3"))
    nodes = [world.processes[name].node for name in owners]
    assert [(node.is_ready(), node.stats()["ap_awaits_loss_record"]) for node in nodes] == [(True, 1)] * 3
    lost = next(key for key in KEYS if {*world.owners("default", key)} == {*owners})
    with pytest.raises(NoQuorum):
        world.client("n4").get(lost)
    world.start("n5")
    world.timeline.run(5)
    assert world.client("n4").get(lost).degraded
    assert not any(node.stats()["ap_awaits_loss_record"] for node in nodes)


def test_owner_whose_rebuild_begins_again_lacks_more_than_the_record_of_its_loss():
    world = with_unrecorded_loss(("n1", "n2", "n3"))
    mode = world.processes["n1"].node.modes["ap"]
    assert mode.data_state() is DataState.CURRENT
    world.kill("n2")
    world.kill("n3")
    # A rollback that is detected late has this effect.
    mode._anti_entropy.restart_rebuild()
    world.timeline.run(2)
    assert mode.data_state() is DataState.REBUILDING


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
