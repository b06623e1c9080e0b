"""Keys in a corrupt table block are read from other replicas and repaired from them. No read returns wrong data."""

from typing import cast

import pytest

from kvbus.client.replies import GetReply
from kvbus.errors import Corrupt, RequestTimeout
from kvbus.sim.client import SimClient
from kvbus.sim.world import World
from tests.sim.support.flushed import KEYS, damage, flushed


@pytest.mark.parametrize("share", [0.2, 0.9, 0.999])
def test_corrupt_replica_is_not_served_and_other_replicas_respond(share: float) -> None:
    world = flushed(3)
    damage(world, "n1", share)
    with world.client("n1") as client:
        for key in KEYS:
            found = client.get(key)
            assert found.values == [b"value of " + key]
        keys: list[bytes] = []
        for key, values, _ in client.scan(with_values=True):
            keys.append(key)
            assert values == [b"value of " + key]
        assert sorted(keys) == KEYS


@pytest.mark.parametrize("share", [0.2, 0.9])
def test_cp_node_with_corrupt_tables_stays_up_and_reads_succeed(share: float) -> None:
    world = flushed(3, mode="cp")
    damage(world, "n1", share)
    world.timeline.run(70.0)
    for name in world.names:
        with world.client(name) as client:
            for key in KEYS:
                assert client.get(key).values == [b"value of " + key]
                assert client.get(key, stale=True).values == [b"value of " + key]
            assert sorted(key for key, _, _ in client.scan()) == KEYS


def test_corruption_of_the_last_replica_is_reported_and_a_write_repairs_the_key() -> None:
    world = flushed(1)
    damage(world, "n1", 0.2)
    with world.client("n1") as client:
        refused: dict[bytes, str] = {}
        for key in KEYS:
            try:
                found = client.get(key).values
            except Corrupt as error:
                refused[key] = str(error)
                continue
            assert found == [b"value of " + key]
        assert refused
        assert all("table-" in message for message in refused.values())
        for key in refused:
            client.put(key, b"new")
            assert client.get(key).values == [b"new"]
        with pytest.raises(Corrupt):
            list(client.scan())


@pytest.mark.parametrize("nodes", [1, 3])
def test_blind_delete_does_not_make_corrupt_keys_absent(nodes: int) -> None:
    world = flushed(nodes)
    for number in range(1, nodes + 1):
        damage(world, f"n{number}", 0.2)
    with world.client("n1") as client:
        damaged = [key for key in KEYS if _is_corrupt(client, key)]
        assert damaged
        for key in damaged:
            for ctx in (b"", None):
                with pytest.raises(Corrupt, match="too few intact replicas"):
                    client.delete(key, ctx=ctx)
            assert _is_corrupt(client, key)


@pytest.mark.parametrize("coordinator", ["n1", "n3"])
def test_blind_delete_does_not_make_a_key_absent_that_the_intact_node_missed(coordinator: str) -> None:
    world = missed_by_n3_alone(b"late", b"v")
    with world.client(coordinator) as client:
        if coordinator == "n1":
            with pytest.raises(Corrupt, match="too few intact replicas"):
                client.delete(b"late", ctx=b"")
        else:
            client.delete(b"late", ctx=b"")
        world.timeline.run(5.0)
        with pytest.raises(Corrupt):
            client.get(b"late", r=3)
    if coordinator == "n3":
        # The tombstone on n3 does not prove that the key was absent.
        with world.client("n1") as client, pytest.raises(Corrupt, match="too few intact replicas"):
            client.delete(b"late", ctx=b"")
        world.timeline.run(5.0)
        for name in world.names:
            with world.client(name) as client, pytest.raises(Corrupt):
                client.get(b"late", r=3)
        with world.client("n1") as client:
            client.put(b"late", b"new")
            world.timeline.run(5.0)
            assert client.get(b"late", r=3).values == [b"new"]


@pytest.mark.parametrize("last", [b"new", None])
@pytest.mark.parametrize("coordinator", ["n1", "n3"])
def test_blind_delete_does_not_resurrect_a_replaced_value(coordinator: str, last: bytes | None) -> None:
    world = missed_by_n3_alone(KEYS[0], last)
    with world.client(coordinator) as client:
        if coordinator == "n1":
            with pytest.raises(Corrupt, match="too few intact replicas"):
                client.delete(KEYS[0], ctx=b"")
        else:
            client.delete(KEYS[0], ctx=b"")
        world.timeline.run(5.0)
        for r in (2, 3):
            with pytest.raises(Corrupt):
                client.get(KEYS[0], r=r)
        client.put(KEYS[0], b"newer")
        world.timeline.run(5.0)
        assert b"newer" in client.get(KEYS[0], r=3).values


def test_blind_delete_batched_with_other_deletes_does_not_hide_corruption() -> None:
    world = missed_by_n3_alone(KEYS[0], b"new")
    with world.client("n3") as client:
        others = {key: client.put(key, b"x").ctx for key in (b"o1", b"o2", b"o3", b"o4")}
        world.timeline.run(3.0)
        with client.pipeline() as batch:
            for key, ctx in others.items():
                batch.delete(key, ctx=ctx)
            batch.delete(KEYS[0], ctx=b"")
        world.timeline.run(5.0)
        assert [cast("GetReply", found).values for found in client.get_many(others, r=3)] == [[]] * len(others)
        for r in (2, 3):
            with pytest.raises(Corrupt):
                client.get(KEYS[0], r=r)


def missed_by_n3_alone(key: bytes, last: bytes | None) -> World:
    """Return a cluster in which only n1 and n2 acknowledged the change of ``key`` to ``last`` and are now corrupt."""
    world = flushed(3)
    with world.client("n1") as client:
        seen = client.get(key).ctx
    world.stop("n3")
    world.timeline.run(10.0)
    with world.client("n1") as client:
        client.delete(key, ctx=seen, w=2) if last is None else client.put(key, last, ctx=seen, w=2)
    world.timeline.run(10.0)
    for name in ("n1", "n2"):
        world.stop(name)
        world.timeline.run(10.0)
        world.start(name)
        world.settle()
    for name in ("n1", "n2"):
        damage(world, name, 0.2)
    world.start("n3")
    world.settle()
    return world


def test_blind_delete_succeeds_for_a_key_that_the_intact_replicas_never_had() -> None:
    world = flushed(3)
    damage(world, "n1", 0.2)
    with world.client("n1") as client:
        client.delete(b"key-02x42", ctx=b"")
        assert client.get(b"key-02x42", r=3).values == []
    # No Bloom filter excludes the key, so n1 has read its corrupt block.
    assert world.processes["n1"].metrics.damaged_reads_total > 0


def _is_corrupt(client: SimClient, key: bytes) -> bool:
    try:
        client.get(key, r=1)
    except Corrupt:
        return True
    return False


@pytest.mark.parametrize("nodes", [1, 3])
def test_only_the_corrupt_keys_of_a_batch_fail(nodes: int) -> None:
    world = flushed(nodes, random_bytes=1000)
    for name in world.names:
        damage(world, name, 0.2)
    with world.client("n1") as client:
        alone = {key: outcome(client, key) for key in KEYS}
        together = client.get_many(KEYS, raise_on_error=False)
    assert 0 < list(alone.values()).count("corrupt") < len(KEYS)
    for key, found in zip(KEYS, together, strict=True):
        assert ("corrupt" if isinstance(found, Corrupt) else cast("GetReply", found).value) == alone[key]
    assert sum(process.metrics.damaged_reads_total for process in world.processes.values()) > 0
    outcomes = {outcome for process in world.processes.values() for _, _, outcome in process.metrics.request_seconds}
    assert "too_large" not in outcomes


def outcome(client: SimClient, key: bytes) -> bytes | str:
    try:
        return client.get(key).value or b""
    except Corrupt:
        return "corrupt"


@pytest.mark.usefixtures("no_anti_entropy")
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("coordinator", ["n1", "n3"])
def test_corrupt_key_in_a_batch_does_not_hide_intact_replicas_of_other_keys(coordinator: str, is_silent: bool) -> None:
    world = flushed(3, random_bytes=1000)
    keys = [b"late-%02d" % number for number in range(40)]
    world.stop("n3")
    world.timeline.run(10.0)
    with world.client("n1") as client:
        for key in keys:
            client.put(key, bytes(1000), w=2)
    world.processes["n1"].run_maintenance("flush")
    world.timeline.run(1.0)
    damage(world, "n1", 0.2)
    world.start("n3")
    world.settle()
    if is_silent:
        world.processes["n2"].pause()
    else:
        world.stop("n2")
    with world.client(coordinator) as client:
        together = [cast("GetReply", found).values for found in client.get_many(keys, deadline_ms=400)]
        alone = [client.get(key).values for key in keys]
        assert 0 < alone.count([]) < len(keys)
        assert together == alone


def test_write_blocked_by_a_corrupt_replica_reports_the_cause_and_succeeds_after_repair() -> None:
    world = flushed(3)
    damage(world, "n2", 0.2)
    refused: list[str] = []
    with world.client("n1") as client:
        for key in KEYS:
            try:
                client.put(key, b"new", w=3)
            except RequestTimeout as error:
                refused.append(str(error))
                world.timeline.run(1.0)
                client.put(key, b"new", w=3)
    assert refused
    assert all("of 3, because a node's record of the key is corrupt" in message for message in refused)


@pytest.mark.parametrize(("nodes", "seconds"), [(1, 0.02), (3, 0.06)])
def test_corrupt_keys_of_a_batch_are_identified_in_few_round_trips(nodes: int, seconds: float) -> None:
    world = flushed(nodes)
    for name in world.names:
        damage(world, name, 0.2)
    with world.client("n1") as client:
        assert outcome(client, KEYS[0]) == "corrupt"
        begun = world.timeline.now
        assert all(isinstance(found, Corrupt) for found in client.get_many(KEYS, raise_on_error=False))
        assert world.timeline.now - begun < seconds
