"""A rolling restart that waits for each node's /readyz is invisible to clients."""

import threading
from functools import partial
from pathlib import Path

import pytest

from kvbus import Client
from kvbus.errors import KvbusError
from tests.live.local_cluster import local_cluster
from tests.live.threads import in_threads

THREADS = 8


@pytest.mark.slow
def test_no_operation_fails_during_a_rolling_restart(tmp_path: Path) -> None:
    done, failed, is_over = [0] * THREADS, list[str](), threading.Event()
    with local_cluster(tmp_path / "c", nodes=3) as cluster, Client(cluster.addresses) as client:

        def load(number: int) -> None:
            while not is_over.wait(0.002):
                key = b"%d-%d" % (number, done[number] % 100)
                try:
                    client.put(key, b"v")
                    assert client.get(key).values == [b"v"]
                except (KvbusError, AssertionError) as error:
                    failed.append(repr(error))
                done[number] += 1

        with in_threads(is_over, [partial(load, number) for number in range(THREADS)]):
            for name in cluster.names:
                cluster.command("stop", name)
                cluster.command("start", name)
    assert failed == []
    assert min(done) > 100
