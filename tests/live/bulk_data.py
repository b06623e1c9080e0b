"""Enough data in the keyspaces ``default`` (AP) and ``bank`` (CP) that a rebuild takes streams and snapshots."""

import shutil
from pathlib import Path
from random import Random
from time import monotonic, sleep

from kvbus import Client
from kvbus.identity.handshake import INCARNATION_SECONDS
from kvbus.local.launch import readiness
from tests.live.polling import wait_for

KEYS = [b"%05d" % number for number in range(8000)]
DELETED = frozenset(KEYS[::50])
_STEP = 200


def value_of(key):
    return Random(key).randbytes(6000)


def write_bulk_data(cluster):
    for keyspace in ("default", "bank"):
        with Client(cluster.addresses, keyspace=keyspace, deadline_ms=30_000) as client:
            for at in range(0, len(KEYS), _STEP):
                client.put_many({key: value_of(key) for key in KEYS[at : at + _STEP]}, raise_on_error=True)
            for key in sorted(DELETED):
                client.delete(key)


def assert_replica_has_bulk_data(cluster, name):
    """Read every key through a node, which uses its own replica if it has one."""
    for keyspace, options in (("default", {"r": 1}), ("bank", {"stale": True})):
        with Client(cluster.node(name).client, keyspace=keyspace, routing="direct", deadline_ms=30_000) as client:
            for at in range(0, len(KEYS), _STEP):
                keys = KEYS[at : at + _STEP]
                replies = client.get_many(keys, raise_on_error=True, **options)
                expected = [[] if key in DELETED else [value_of(key)] for key in keys]
                assert [key for key, a, b in zip(keys, replies, expected, strict=True) if a.values != b] == []


def empty_directory(cluster, name, started_at=None):
    """Empty a stopped node's directory. Peers accept that only some time after the node has first ``started_at``."""
    shutil.rmtree(cluster.node(name).data_dir)
    Path(cluster.node(name).data_dir).mkdir()
    if started_at is not None:
        sleep(max(0, started_at + 2 * INCARNATION_SECONDS - monotonic()))


def stats(cluster, name):
    with cluster.connect(name) as wire:
        return wire.ask(op="stats")["stats"]


def wait_until_filled(cluster, name):
    def is_filled():
        is_ready = readiness(cluster.node(name).http).get("ready")
        return is_ready and not any(map(stats(cluster, name).get, ("moving_replicas", "cp_learners")))

    wait_for(is_filled, f"{name} has not been filled", seconds=120, pause_seconds=0.1)
