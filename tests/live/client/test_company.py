"""The calls of threads that share a client end as they do alone."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvbus import Client
from tests.company import CALLS, KEYSPACES, draw_script, run_one_by_one

THREADS = 8


@pytest.mark.kvbus(mode="real", nodes=1, keyspaces=KEYSPACES)
def test_threads_on_different_keys_end_as_they_do_one_by_one(kvbus_cluster):
    for keyspace in KEYSPACES:
        scripts = [draw_script(f"{thread} {keyspace}", CALLS) for thread in range(THREADS)]
        alone = kvbus_cluster.client(keyspace=keyspace, deadline_ms=30_000)
        expected = [run_one_by_one(alone, script, thread) for thread, script in enumerate(scripts)]
        for retry_writes in (False, True):
            url, tags = kvbus_cluster.url(keyspace=keyspace), [f"{each}{retry_writes}" for each in range(THREADS)]
            client = Client.from_url(url, deadline_ms=30_000, retry_writes=retry_writes)
            with client, ThreadPoolExecutor(THREADS) as pool:
                outcomes = list(pool.map(run_one_by_one, [client] * THREADS, scripts, tags))
            assert outcomes == expected, (keyspace, retry_writes)
