"""Real nodes under load while libfaketime shifts their wall clocks by a year."""

import os
import threading
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from time import monotonic, sleep
from unittest.mock import patch

import pytest

from kvbus import Client
from kvbus.errors import KvbusError
from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import start_stopped
from tests.live import polling
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.threads import in_threads

LIBRARY = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
YEAR = 365 * 86_400
KEYSPACES = ("default", "bank")
TTL_SECONDS, SLACK_SECONDS = 2.0, 0.5

pytestmark = [pytest.mark.slow, pytest.mark.skipif(LIBRARY is None, reason="needs libfaketime")]
wait_for = partial(polling.wait_for, seconds=30, pause_seconds=0.1)


def shift(cluster, names, seconds):
    for name in names:
        (cluster.folder / "next.clock").write_text(f"{seconds:+d}\n", encoding="ascii")
        (cluster.folder / "next.clock").replace(cluster.folder / f"{name}.clock")


def restart(cluster, name):
    """Restart a node with a wall clock that :func:`shift` controls."""
    cluster.stop(name)
    faked = {
        "LD_PRELOAD": str(LIBRARY),
        "FAKETIME_TIMESTAMP_FILE": str(cluster.folder / f"{name}.clock"),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "NO_FAKE_STAT": "1",
    }
    with patch.dict(os.environ, faked):
        start_stopped(ClusterFolder(cluster.folder), name)
    wait_for(lambda: is_ready(cluster, name))


def is_ready(cluster, name):
    try:
        return cluster.http(name, "/readyz")[0] == 200
    except OSError:
        return False


def offset(cluster, name):
    return cluster.metric(name, "kvbus_clock_offset_seconds")


@contextmanager
def load(cluster):
    """Write keys with a TTL, and read each until it has expired. No call may fail, and every expiry must be on time."""
    failures, expired, is_over = [], [], threading.Event()

    def run(keyspace, first):
        with Client(cluster.addresses[first:] + cluster.addresses[:first], keyspace=keyspace) as client:
            for step in count():
                keys = [b"%d-%d-%d" % (first, step, number) for number in range(24)]
                try:
                    watch_expiry(client, keys)
                    expired.append(keyspace)
                except (KvbusError, AssertionError) as error:
                    failures.append(f"{keyspace}: {error!r}")
                if is_over.is_set():
                    return

    def watch_expiry(client, keys):
        sent = monotonic()
        client.put_many(dict.fromkeys(keys, b"v"), ttl_ms=int(TTL_SECONDS * 1000), raise_on_error=True)
        acknowledged, present = monotonic(), len(keys)
        while present:
            begun = monotonic()
            present = sum(reply.values == [b"v"] for reply in client.get_many(keys, raise_on_error=True))
            assert present == len(keys) or monotonic() > sent + TTL_SECONDS - SLACK_SECONDS, "a key expired early"
            assert not present or begun < acknowledged + TTL_SECONDS + SLACK_SECONDS, "a key expired late"
            sleep(0.02)

    works = [partial(run, keyspace, first) for keyspace in KEYSPACES for first in range(3)]
    with in_threads(is_over, works, apart_seconds=TTL_SECONDS / len(works)):
        yield
    assert failures == []
    assert min(map(expired.count, KEYSPACES)) >= 6


def count_present(client, keys):
    replies = [
        reply for keyspace in KEYSPACES for reply in client.get_many(keys, keyspace=keyspace, raise_on_error=True)
    ]
    return sum(bool(reply.values) for reply in replies)


@pytest.mark.timeout(300)
def test_one_wrong_clock_is_harmless_and_the_cluster_follows_all_three(tmp_path):
    lasting = dict.fromkeys((b"lasting-%d" % number for number in range(500)), b"v")
    with local_cluster(tmp_path / "c", settings='[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n') as cluster:
        shift(cluster, cluster.names, 0)
        for name in cluster.names:
            restart(cluster, name)
        with Client(cluster.addresses) as client:
            for keyspace in KEYSPACES:
                client.put_many(lasting, keyspace=keyspace, ttl_ms=3_600_000, raise_on_error=True)
            with load(cluster):
                for seconds in (YEAR, -YEAR):
                    shift(cluster, ["n1"], seconds)
                    wait_for(lambda expected=seconds: abs(offset(cluster, "n1") - expected) < 2)
                    sleep(2 * TTL_SECONDS)
                restart(cluster, "n1")
                sleep(TTL_SECONDS)
                checked = run_kvbus("check", "--connect", cluster.addresses[1])
                assert (checked.returncode, "the clock of n1 is 31,536,000 s behind" in checked.stdout) == (1, True)
                shift(cluster, ["n1"], 0)
                wait_for(lambda: offset(cluster, "n1") == 0)
            assert count_present(client, lasting) == 1000

            shift(cluster, cluster.names, YEAR)
            wait_for(lambda: count_present(client, lasting) == 0)
            wait_for(lambda: not any(offset(cluster, name) for name in cluster.names))
            sleep(TTL_SECONDS)
            with load(cluster):
                sleep(2 * TTL_SECONDS)
