"""The mirrors, semaphores and fences of the blocking client, which need threads and so cannot be simulated."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import tomli_w

from kvbus import Client, LockLost, UnknownKeyspace
from tests.live.local_cluster import local_cluster
from tests.live.polling import wait_for

KEYSPACES = {"default": {"mode": "cp", "placement": "one"}}


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    settings = tomli_w.dumps({"keyspaces": KEYSPACES})
    with (
        local_cluster(tmp_path_factory.mktemp("node"), nodes=1, settings=settings) as cluster,
        Client(cluster.addresses) as opened,
    ):
        yield opened


def test_a_mirror_is_complete_at_once_follows_changes_and_leaves_no_thread(client):
    numbers = client.collection("mirrored/", int)
    numbers.put_many({("a", number): number for number in range(2500)} | {("ab", 0): 0})
    with numbers.mirror(("a",)) as mirror:
        assert mirror == dict(numbers.items(("a",)))
        for key in mirror:
            if key[1] < 20:
                numbers.delete(key)
        numbers.put(("a", 0), 7)
        wait_for(lambda: len(mirror) == 2481 and mirror.get(("a", 0)) == 7)
    assert "kvbus-mirror" not in [thread.name for thread in threading.enumerate()]


def test_a_mirror_that_cannot_start_raises(client):
    with pytest.raises(UnknownKeyspace), client.collection("a/", keyspace="missing").mirror():
        pass


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_cannot_read_the_stale_copy_of_a_mirror(client):
    with client.collection("forked/").mirror() as mirror:
        if not (child := os.fork()):
            try:
                mirror.get("a")
            except RuntimeError:
                os._exit(0)
            os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


def test_threads_share_the_permits_of_a_semaphore(client):
    everyone_inside, inside, counts = threading.Barrier(3, timeout=30), set(), []

    def work(number):
        with client.semaphore("pool", 3, ttl_ms=30_000) as permit:
            inside.add(number)
            everyone_inside.wait()
            counts.append(len(inside))
            client.transact(lambda t: t.put(f"done/{number}", "1"), fence=permit)
            inside.remove(number)
        return permit

    with ThreadPoolExecutor(9) as pool:
        permits = list(pool.map(work, range(9)))
    assert (max(counts), len(list(client.scan("done/")))) == (3, 9)
    with pytest.raises(LockLost):
        client.transact(lambda t: t.put("late", "1"), fence=permits[0])
