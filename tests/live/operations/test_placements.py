"""Backups and locks in keyspaces with the placements ``tags`` and ``one``, on real processes."""

import asyncio
from time import sleep

import pytest

from kvbus import AsyncClient, Client, LockTimeout, TxnConflict, lock_value
from tests.live.backups import contents, partitions
from tests.live.cluster_commands import kvbus
from tests.live.local_cluster import local_cluster

pytestmark = pytest.mark.long

KEYSPACES = {f"{mode}-{placement}": (mode, placement) for mode in ("ap", "cp") for placement in ("tags", "one")}
ITEMS = {b"{user%d}/order/%03d" % (user, number): b"%d" % number for user in range(20) for number in range(100)}
ITEMS |= dict.fromkeys([b"untagged", b"{}x", b"a{b", b"{{a}}", b"{a}{b}"], b"odd")


@pytest.fixture
def source(tmp_path):
    with local_cluster(tmp_path / "source") as cluster:
        for name, (mode, placement) in KEYSPACES.items():
            kvbus(cluster, "keyspace", "add", name, "--mode", mode, "--placement", placement)
        yield cluster


@pytest.mark.parametrize("name", ["leader", "{user1}/lock"])
@pytest.mark.parametrize("keyspace", ["cp-tags", "cp-one"])
def test_a_lock_excludes_others_renews_itself_and_fences_transactions(source, keyspace, name):
    async def take_over():
        async with (
            AsyncClient(source.addresses, keyspace=keyspace) as other,
            other.lock(name, ttl_ms=30_000, timeout_ms=0) as lock,
        ):
            return lock.token

    with Client(source.addresses, keyspace=keyspace) as client:
        with client.lock(name, ttl_ms=2000, value="anna") as lock:
            token = lock.token
            sleep(2.5)
            with pytest.raises(LockTimeout):
                asyncio.run(take_over())
            assert lock_value(client.get(name).value) == b"anna"
            client.txn(expect={name: token})
        assert asyncio.run(take_over()) > token
        with pytest.raises(TxnConflict):
            client.txn(expect={name: token})


@pytest.mark.timeout(300)
def test_a_restore_into_a_cluster_of_another_shape_keeps_order_and_transactions(source, tmp_path):
    with Client(source.addresses, deadline_ms=30_000) as client:
        for keyspace, (mode, _) in KEYSPACES.items():
            client.put_many(ITEMS, keyspace=keyspace, raise_on_error=True)
            if mode == "cp":
                client.txn(put={"{bank}/a": "1", "{bank}/b": ("2", 600_000)}, id="opening", keyspace=keyspace)
    expected = {keyspace: contents(source, keyspace) for keyspace in KEYSPACES}
    kvbus(source, "backup", tmp_path / "backup")
    source.command("down")
    with local_cluster(tmp_path / "target", nodes=4, settings=partitions(16)) as target:
        kvbus(target, "restore", tmp_path / "backup")
        for keyspace, (mode, placement) in KEYSPACES.items():
            assert contents(target, keyspace) == expected[keyspace]
            with Client(target.addresses, keyspace=keyspace, deadline_ms=30_000) as client:
                assert [reply.value for reply in client.get_many(ITEMS)] == list(ITEMS.values())
                latest = [entry.key for entry in client.scan("{user7}/order/", reverse=True, limit=10)]
                assert latest == [b"{user7}/order/%03d" % number for number in range(99, 89, -1)]
                if placement == "one":
                    assert [entry.key for entry in client.scan()] == sorted(expected[keyspace])
                if mode == "cp":
                    assert [client.get(key, with_ttl=True).ttl_ms is None for key in ("{bank}/a", "{bank}/b")] == [
                        True,
                        False,
                    ]
                    keys = ["{bank}/a", "{bank}/b" if placement == "tags" else "untagged"]
                    revisions = {key: read.rev for key, read in zip(keys, client.txn(get=keys).reads, strict=True)}
                    assert client.txn(expect=revisions, put=dict.fromkeys(keys, "0")).rev > max(revisions.values())
