"""Real nodes fill their small disks with their own data, and each remedy in the runbook brings writes back."""

import os
from contextlib import ExitStack, contextmanager
from random import Random
from time import monotonic, sleep

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError, ReadOnly
from tests.live.local_cluster import run_kvbus, unstarted_cluster
from tests.live.private_mounts import need_mounts
from tests.live.small_disks import small_disk

VALUE_BYTES = 10_000
BATCH = 20
TTL_SECONDS = 75


def value_of(key):
    return Random(key).randbytes(VALUE_BYTES)


class SmallCluster:
    """Three nodes with 48 MiB of disk space each."""

    def __init__(self, nodes, disks):
        self.nodes, self.disks = nodes, disks
        self.addresses = nodes.addresses

    def start(self):
        self.nodes.start_within({name: disk.mounts.within for name, disk in self.disks.items()})

    def restart(self):
        assert self.nodes.terminate("n1") == 0
        self.nodes.kill("n2")
        self.nodes.kill("n3")
        self.start()

    def kvbus(self, *arguments, status=0):
        result = run_kvbus(*arguments, "--connect", self.addresses[0])
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    def write(self, prefix, *, mib=None, keyspace="default", seconds=120, **options):
        """Store ``mib`` MiB, or else write until three batches in a row are refused. Return the acknowledged keys."""
        stored, refused, deadline = [], 0, monotonic() + seconds
        with Client(self.addresses, keyspace=keyspace, deadline_ms=20_000) as client:
            while len(stored) * VALUE_BYTES < mib << 20 if mib else refused < 3:
                assert monotonic() < deadline, f"{len(stored)} keys were stored: {client.stats()}"
                keys = [prefix + os.urandom(8).hex().encode() for _ in range(BATCH)]
                replies = client.put_many([(key, value_of(key)) for key in keys], raise_on_error=False, **options)
                stored += [key for key, reply in zip(keys, replies, strict=True) if not isinstance(reply, ClientError)]
                refused = refused + 1 if all(isinstance(reply, ReadOnly) for reply in replies) else 0
                sleep(1.0 if refused else 0.0)
        return stored

    def check(self, keys, keyspace="default"):
        with Client(self.addresses, keyspace=keyspace, deadline_ms=20_000) as client:
            for begin in range(0, len(keys), 200):
                part = keys[begin : begin + 200]
                assert [
                    key for key, reply in zip(part, client.get_many(part), strict=True) if reply.value != value_of(key)
                ] == []


@contextmanager
def small_cluster(folder, mode, engine="lsm", replicas=3):
    need_mounts()
    settings = f"""
        [cluster]
        replicas = {replicas}
        [storage]
        engine = "{engine}"
        [repair]
        tombstone_grace_s = 2
        [keyspaces.default]
        mode = "{mode}"
    """
    with ExitStack() as opened:
        nodes = opened.enter_context(unstarted_cluster(folder / "cluster", settings=settings))
        disks = {name: opened.enter_context(small_disk(nodes, name, "tmpfs", folder)) for name in nodes.names}
        cluster = SmallCluster(nodes, disks)
        cluster.start()
        yield cluster


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("engine", ["lsm", "memory", "rocks"])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_deletes_a_drop_and_expiry_each_bring_writes_back(mode, engine, tmp_path):
    if engine == "rocks":
        pytest.importorskip("rocksdict")
    with small_cluster(tmp_path, mode, engine) as cluster:
        cluster.kvbus("keyspace", "add", "extra", "--mode", mode)
        kept = cluster.write(b"kept/", mib=2)
        for remedy in ("delete", "drop", "expiry"):
            keyspace = "extra" if remedy == "drop" else "default"
            ttl_ms = TTL_SECONDS * 1000 if remedy == "expiry" else None
            filled = cluster.write(b"fill/", keyspace=keyspace, ttl_ms=ttl_ms)
            cluster.restart()
            filled += cluster.write(b"fill/", keyspace=keyspace, ttl_ms=ttl_ms)
            cluster.check(kept)
            if remedy == "delete":
                cluster.check(filled)
                assert f"{len(kept) + len(filled):,} keys" in cluster.kvbus("backup", str(tmp_path / "backup"))
                cluster.kvbus("delete", "--prefix", "fill/")
            elif remedy == "drop":
                cluster.kvbus("keyspace", "drop", "extra", "--yes")
            begun = monotonic()
            # A full disk may find room for a few more keys, but not for this much.
            cluster.write(b"new/", mib=8, seconds=TTL_SECONDS + 60)
            print(f"{mode}, {engine}: full after {len(filled)} keys; {remedy} took {monotonic() - begun:.0f} s")
            cluster.kvbus("delete", "--prefix", "new/")
            cluster.check(kept)
        assert not any("No space left" in cluster.nodes.log(name) for name in cluster.disks)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_commands_that_cannot_fit_say_so_and_change_nothing(tmp_path):
    with small_cluster(tmp_path, "ap", replicas=2) as cluster:
        keys, backup = cluster.write(b"key/", mib=44), str(tmp_path / "backup")
        cluster.kvbus("flush", "--wait")
        cluster.kvbus("backup", backup)
        with cluster.nodes.client("n1") as client:
            epoch = client.stats()["topology_epoch"]
            for command in (
                ("keyspace", "set", "default", "--mode", "cp", "--preview"),
                ("restore", backup, "--ks", "default", "--into", "copy"),
                ("leave", "n3"),
                ("replicas", "3"),
            ):
                output = cluster.kvbus(*command, status=1)
                print(output)
                assert "has room for" in output
            assert client.stats()["topology_epoch"] == epoch
            client.put_many([(key, value_of(key)) for key in keys[:BATCH]])
        cluster.disks["n1"].fill(0)
        assert "disk" in cluster.kvbus("flush", "n1", "--wait", status=1)
        cluster.check(keys)
