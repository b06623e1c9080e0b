"""A ``local_`` level is counted in the data centre that has received the request, also if a write is forwarded."""

from dataclasses import replace

import pytest

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.errors import NoQuorum
from tests.sim.support.worlds import settled_world

KEY = b"key"
LOCAL = {"r": "local_quorum", "w": "local_quorum"}


def two_data_centres(**settings):
    """Return a cluster, the eastern node that has no replica of ``KEY``, and the eastern nodes that have one."""
    sites = Sites.of({"east": 4, "west": 3, "north": "witness"})
    keyspaces = {"default": Keyspace(name="default", n=6, **settings)}
    world = settled_world(len(sites.dcs), sites=sites, keyspaces=keyspaces, run_seconds=5.0)
    east, owners = [name for name, dc in sites.dcs.items() if dc == "east"], world.owners("default", KEY)
    (receiver,) = set(east) - set(owners)
    return world, receiver, [name for name in east if name in owners]


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({"r": 2, "w": 2}, {"cl": "local_quorum"}),
        ({"r": 2, "w": 2}, {"cl": "local_one"}),
        (LOCAL, {}),
        (LOCAL | {"availability": "quorum"}, {}),
        (LOCAL | {"typed": True}, {}),
    ],
    ids=str,
)
def test_local_replicas_on_probation_coordinate_and_count(settings, options):
    world, receiver, local = two_data_centres(**settings)
    for name in local:
        world.kill(name)
    world.timeline.run(2)
    for name in local:
        world.start(name)
    world.timeline.run(10)
    client = world.client(receiver)
    for number in range(6):
        put = client.put(KEY, value := b"%d" % number, receipt=True, **options)
        assert put.receipt["node"] in local
        assert not put.degraded
        if options.get("cl") != "local_one":
            assert client.get(KEY, **options).values == [value]
            assert [entry.values for entry in client.scan(KEY, with_values=True, **options)] == [[value]]


@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("is_typed", [False, True])
def test_write_is_degraded_or_refused_if_no_local_replica_responds(fault, is_typed):
    world, receiver, local = two_data_centres(**LOCAL, typed=is_typed)
    for name in local:
        getattr(world, fault)(name)
    client = world.client(receiver)
    assert client.get(KEY).degraded
    with pytest.raises(NoQuorum):
        client.put(KEY, b"strict", cl="local_quorum")
    assert client.put(KEY, b"best-effort").degraded
    assert not client.put(KEY, b"anywhere", w=2).degraded


def one_local_replica():
    """Return a cluster, the eastern owner of ``KEY``, and the other eastern node."""
    sites = replace(Sites.of({"east": 2, "west": 2}), replicas={"east": 1, "west": 2})
    world = settled_world(4, sites=sites, keyspaces={"default": Keyspace(name="default", **LOCAL)}, run_seconds=5.0)
    return world, *sorted(("n1", "n2"), key=lambda name: name not in world.owners("default", KEY))


def test_only_local_replica_coordinates_on_probation():
    world, local, receiver = one_local_replica()
    world.kill(local)
    world.timeline.run(2)
    world.start(local)
    world.timeline.run(10)
    assert world.client(receiver).put(KEY, b"value", receipt=True).receipt["node"] == local


def test_best_effort_write_is_degraded_if_the_only_local_replica_is_full():
    world, local, receiver = one_local_replica()
    disk = world.processes[local].disk
    disk.size_bytes = disk.used_bytes() + 10
    world.timeline.run(10)
    assert world.client(receiver).put(KEY, b"value").degraded


def test_data_centre_without_replicas_counts_all_replicas_for_writes_as_for_reads():
    world, _, _ = two_data_centres(**LOCAL)
    client = world.client("n8")
    assert client.put(KEY, b"value", receipt=True).receipt["acks"] >= 4
    assert client.get(KEY, receipt=True).receipt["acks"] >= 4


@pytest.mark.parametrize("settings", [{}, {"conflicts": "newest"}, {"typed": True}], ids=str)
def test_local_deletion_can_miss_a_remote_write_although_neither_is_degraded(settings):
    world, _, (east, *_) = two_data_centres(**LOCAL, **settings)
    names = world.names
    world.partition(f"{','.join(names[:4])}|{','.join(names[4:])}")
    world.timeline.run(5)
    assert not world.client(names[4]).put(KEY, b"value").degraded
    world.timeline.run(1)
    assert not world.client(east).delete(KEY).degraded
    world.heal()
    world.timeline.run(15)
    assert world.client(east).get(KEY, cl="all").values == ([] if "conflicts" in settings else [b"value"])
