"""Typed keyspaces on real processes, through the async client, a pipeline, the command line and a backup."""

import asyncio
import json

import pytest

from kvbus import AsyncClient, Client, TypedValue, WrongType
from tests.live.cluster_commands import run_on
from tests.live.local_cluster import local_cluster

SETTINGS = """
[cluster]
partitions = 8
[keyspaces.default]
mode = "ap"
[keyspaces.ap]
mode = "ap"
typed = true
[keyspaces.cp]
mode = "cp"
typed = true
"""


@pytest.fixture(scope="module")
def typed_cluster(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("typed"), settings=SETTINGS) as running:
        yield running


@pytest.fixture(params=["ap", "cp"])
def keyspace(request):
    return request.param


@pytest.fixture
def client(typed_cluster, keyspace):
    with Client(typed_cluster.addresses, keyspace=keyspace, deadline_ms=30_000) as opened:
        yield opened


@pytest.fixture
def kvbus(typed_cluster):
    def run(*arguments, status=0):
        done = run_on(typed_cluster, *arguments, code=status)
        return done.stderr if status else done.stdout

    return run


def test_async_client(typed_cluster, keyspace):
    async def work():
        async with AsyncClient(typed_cluster.addresses, keyspace=keyspace, deadline_ms=30_000) as client:
            assert (await client.add("a/set", "x", "y", ttl_ms=600_000)).added == 2
            assert (await client.remove("a/set", "x", "absent")).removed == 1
            assert await client.members("a/set") == {b"y"}
            assert (await client.get("a/set", any_type=True, with_ttl=True)).ttl_ms > 0
            await client.set_fields("a/map", {"f": "1", "g": "2"})
            await client.set_fields("a/map", {"g": None})
            assert await client.fields("a/map") == {b"f": b"1"}
            with pytest.raises(WrongType):
                await client.incr("a/set")
            # Cancelling a call only ends the wait, so the cancelled increment counts too.
            calls = [client.incr("a/number") for _ in range(100)]
            calls.pop(50).cancel()
            assert await asyncio.gather(*calls) == [*range(1, 51), *range(52, 101)]
            found = {entry.key: entry.typed_value.type async for entry in client.scan("a/", with_values=True)}
            assert found == {b"a/set": "set", b"a/map": "map", b"a/number": "value"}

    asyncio.run(work())


def test_pipeline(client):
    with client.pipeline(raise_on_error=False) as batch:
        batch.add("p/key", "x", "y")
        batch.remove("p/key", "x")
        members, wrong = batch.members("p/key"), batch.fields("p/key")
        batch.put("p/key", TypedValue(fields={b"f": b"1"}))
        batch.set_fields("p/key", {"g": "2"})
        fields = batch.fields("p/key")
        batch.delete("p/key")
        numbers = [batch.incr("p/key", 2) for _ in range(5)]
    assert (members.result(), fields.result()) == ({b"y"}, {b"f": b"1", b"g": b"2"})
    assert [each.result() for each in numbers] == [2, 4, 6, 8, 10]
    with pytest.raises(WrongType):
        wrong.result()


def test_commands(kvbus, keyspace):
    def run(*arguments, status=0):
        return kvbus(*arguments, "--ks", keyspace, status=status)

    assert run("add", "c/cart", "beer", "crisps").startswith("added 2 members")
    assert run("remove", "c/cart", "crisps").startswith("removed 1 member")
    assert run("members", "c/cart") == "beer\n"
    run("set-fields", "c/user", "city=Oslo", "--remove", "phone")
    assert run("fields", "c/user") == "city\tOslo\n"
    assert run("incr", "c/views") == "1\n"
    assert "holds a set" in run("incr", "c/cart", status=1)


def test_status_names_the_typed_keyspaces(kvbus):
    (line,) = [line for line in kvbus("status").splitlines() if "counters, sets and maps" in line]
    assert {"ap", "cp"} <= set(line.replace(",", " ").split())
    assert "default" not in line


def test_backup_and_restore(kvbus, client, keyspace, tmp_path):
    def contents(name):
        entries = list(client.scan("b/", with_values=True, with_ttl=True, keyspace=name))
        return {entry.key: (entry.typed_value, entry.ttl_ms is not None) for entry in entries}

    # Only an AP keyspace can hold a set of more than 64 KiB.
    large = frozenset(b"%01000d" % number for number in range(100 if keyspace == "ap" else 50))
    client.put("b/large", TypedValue(members=large))
    client.add("b/set", "x", b"\xff", ttl_ms=600_000)
    client.set_fields("b/map", {"f": "1"})
    client.incr("b/number", 7)
    saved, copy = contents(keyspace), f"{keyspace}-copy"
    assert len(saved) == 4
    kvbus("backup", tmp_path, "--ks", keyspace)
    kvbus("restore", tmp_path, "--ks", keyspace, "--into", copy)
    assert contents(copy) == saved
    assert client.incr("b/number", keyspace=copy) == 8

    client.delete("b/set")
    client.incr("b/number")
    counts = json.loads(kvbus("restore", tmp_path, "--ks", keyspace, "--prefix", "b/", "--if-absent", "-o", "json"))
    expected = {"restored": 1, "expired": 0, "present": 3, "time_ms": counts["taken_at_ms"], "cursor": None}
    assert counts["keyspaces"][keyspace] == expected
    assert contents(keyspace) == saved | {b"b/number": (TypedValue(b"8"), False)}
    kvbus("restore", tmp_path, "--ks", keyspace, "--prefix", "b/", "--overwrite")
    assert contents(keyspace) == saved
