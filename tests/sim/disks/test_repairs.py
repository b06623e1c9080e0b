"""A corrupt AP replica serves a key again only after it has merged the versions of all other replicas."""

from typing import cast

import pytest

from kvbus.errors import ClientError, Corrupt
from kvbus.sim.world import World
from kvbus_modes.ap.versions.context import Context
from tests.sim.support.flushed import KEYS, damage, flushed
from tests.sim.support.worlds import settled_world

KEY, OTHER = KEYS[0], KEYS[1]


def world_of_a_missed_version() -> World:
    """Return a cluster in which ``n3`` lacks the version ``missed`` and the tables of ``n1`` are corrupt."""
    world = flushed(3)
    world.partition("n1,n2 | n3")
    with world.client("n1") as client:
        client.put(KEY, b"missed", ctx=client.get(KEY).ctx, w=2)
    world.timeline.run(10.0)
    damage(world, "n1", 0.2)
    world.heal()
    world.settle()
    return world


def values_at(world: World, name: str, r: int, key: bytes = KEY) -> list[bytes]:
    with world.client(name) as client:
        return sorted(client.get(key, r=r).values)


def own_values(world: World, name: str, key: bytes = KEY) -> list[bytes]:
    """Return the values that ``name`` serves while all other nodes are down."""
    others = [other for other in world.names if other != name]
    for other in others:
        world.kill(other)
    world.timeline.run(2.0)
    found = values_at(world, name, 1, key)
    for other in others:
        world.start(other)
    world.settle()
    return found


def repaired(world: World) -> list[int]:
    return [world.processes[name].metrics.repaired_records_total for name in world.names]


@pytest.mark.parametrize("delete", [False, True])
def test_write_at_a_corrupt_replica_hides_no_version_held_by_only_one_peer(delete: bool) -> None:
    world = world_of_a_missed_version()
    with world.client("n1") as client:
        written = client.delete(KEY, ctx=b"", w=2) if delete else client.put(KEY, b"blind", ctx=b"", w=2)
        assert not written.degraded
    expected = [b"missed"] if delete else [b"blind", b"missed"]
    for name in world.names:
        assert values_at(world, name, 2) == expected
    assert own_values(world, "n1") == expected
    assert repaired(world) == [1, 0, 0]


def test_write_from_a_stale_node_does_not_repair_a_corrupt_replica() -> None:
    world = world_of_a_missed_version()
    world.cut([("n2", "n1"), ("n1", "n2")])
    world.timeline.run(2.0)
    with world.client("n3") as client:
        client.put(KEY, b"late", ctx=b"", w=2)
        with pytest.raises(ClientError):
            client.put(KEY, b"later", ctx=b"", w=3)
    world.kill("n2")
    world.timeline.run(2.0)
    with world.client("n1") as client, pytest.raises(Corrupt):
        client.get(KEY, r=2)
    assert repaired(world) == [0, 0, 0]
    world.heal()
    world.start("n2")
    world.settle()
    assert values_at(world, "n1", 2) == [b"late", b"later", b"missed"]
    world.timeline.run(1.0)
    assert own_values(world, "n1") == [b"late", b"later", b"missed"]


def test_read_triggers_the_repair_of_a_corrupt_replica() -> None:
    world = world_of_a_missed_version()
    assert values_at(world, "n1", 2) == [b"missed"]
    world.timeline.run(1.0)
    assert repaired(world) == [1, 0, 0]
    assert own_values(world, "n1") == [b"missed"]


def test_batch_read_triggers_the_repair_of_every_corrupt_key() -> None:
    world = flushed(3)
    damage(world, "n1", 0.2)
    with world.client("n1") as client:
        client.get_many(KEYS)
        world.timeline.run(1.0)
    assert repaired(world) == [len(KEYS), 0, 0]


def test_corrupt_replica_is_not_repaired_while_another_replica_is_down() -> None:
    world = world_of_a_missed_version()
    world.kill("n2")
    world.timeline.run(2.0)
    with world.client("n1") as client:
        with pytest.raises(Corrupt):
            client.get(KEY, r=2)
        written = client.put(KEY, b"blind", ctx=b"")
        assert written.degraded, "another node wrote it, alone"
        with pytest.raises(Corrupt):
            client.get(KEY, r=2)
    assert repaired(world) == [0, 0, 0]
    world.start("n2")
    world.settle()
    assert values_at(world, "n1", 2) == [b"blind", b"missed"]
    world.timeline.run(1.0)
    for name in world.names:
        assert values_at(world, name, 3) == [b"blind", b"missed"]


def test_lone_corrupt_replica_rejects_a_write_and_names_the_missing_nodes() -> None:
    world = world_of_a_missed_version()
    for name in ("n2", "n3"):
        world.kill(name)
    world.timeline.run(2.0)
    with world.client("n1") as client:
        with pytest.raises(Corrupt, match="missing: n2, n3") as refused:
            client.put(KEY, b"blind")
        assert refused.value.definite
        assert client.put(b"elsewhere", b"1").degraded


def test_key_can_be_overwritten_if_all_replicas_are_corrupt() -> None:
    world = flushed(3)
    for name in world.names:
        damage(world, name, 0.2)
    with world.client("n1") as client:
        with pytest.raises(Corrupt):
            client.get(KEY)
        client.put(KEY, b"anew")
        world.timeline.run(1.0)
        assert client.get(KEY, r=3).values == [b"anew"]
        with pytest.raises(Corrupt):
            client.get(OTHER)


@pytest.mark.usefixtures("no_anti_entropy")
def test_two_corrupt_replicas_are_not_repaired_by_reads() -> None:
    world = world_of_a_missed_version()
    damage(world, "n2", 0.2)
    for name in world.names:
        with world.client(name) as client, pytest.raises(Corrupt):
            client.get(KEY, r=2)
    world.timeline.run(1.0)
    assert repaired(world) == [0, 0, 0]


def test_no_dot_is_reused_after_a_repair_that_lost_a_version() -> None:
    world = flushed(3)
    with world.client("n1") as client:
        client.put(KEY, b"known", ctx=client.get(KEY).ctx)
        world.timeline.run(1.0)
        world.partition("n1 | n2,n3")
        world.timeline.run(5.0)
        lost = client.put(KEY, b"lost", ctx=client.get(KEY, r=1).ctx)
    world.timeline.run(10.0)
    damage(world, "n1", 0.2)
    world.heal()
    world.settle()
    with world.client("n1") as client:
        known = client.get(KEY)
        assert known.value == b"known"
        again = client.put(KEY, b"again", ctx=known.ctx)
    seen = Context.from_bytes(known.ctx or b"").dots()
    (lost_dot,), (new_dot,) = (
        [run for run in Context.from_bytes(put.ctx or b"").dots() if run not in seen] for put in (lost, again)
    )
    assert lost_dot[0] in [actor for actor, _, _ in seen], "it went on with an epoch"
    assert new_dot[0] not in [actor for actor, _, _ in seen], "a new one was begun"


def test_batch_write_succeeds_for_corrupt_and_intact_keys() -> None:
    world = flushed(3, random_bytes=1000)
    damage(world, "n1", 0.2)
    with world.client("n1") as client:
        replies = client.put_many([(key, b"new", client.get(key).ctx) for key in KEYS])
        assert not any(isinstance(reply, ClientError) for reply in replies)
        assert [reply.value for reply in client.get_many(KEYS, r=3) if not isinstance(reply, ClientError)] == [
            b"new"
        ] * len(KEYS)


def test_explain_names_the_corrupt_replica() -> None:
    world = world_of_a_missed_version()
    with world.client("n1") as client:
        explained = client.get(KEY, r=2, explain=True).explain
    assert explained is not None
    replicas = cast("list[dict[str, object]]", explained["replicas"])
    states = {replica["node"]: replica["state"] for replica in replicas}
    assert states == {"n1": "damaged", "n2": "answered", "n3": "answered"}


@pytest.mark.usefixtures("no_anti_entropy")
def test_dot_of_a_write_rejected_by_a_full_disk_is_not_reused_after_a_clean_restart() -> None:
    world = settled_world(3, seed=1, partitions=4)
    disk = world.processes["n1"].disk
    with world.client("n1") as client:
        seen = client.put(KEY, b"0", w=3).ctx
        world.timeline.run(1.0)
        disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())
        client.put(KEY, b"1", ctx=seen, w=2)
    disk.capacity_bytes = None
    world.stop("n1")
    world.timeline.run(10.0)
    world.start("n1")
    # A node continues its epochs only after its peers have confirmed that it was not rolled back.
    world.timeline.run(2.0)
    world.partition("n1 | n2,n3")
    world.timeline.run(2.5)
    with world.client("n1") as client:
        client.put(KEY, b"2", ctx=seen)
    world.heal()
    world.settle()
    for name in world.names:
        assert values_at(world, name, 3) == [b"1", b"2"]
