"""CP keyspaces on real processes: leaders killed and paused under load, a full crash and a rolling restart."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from threading import Event
from time import monotonic, sleep

import pytest

from kvbus.errors import ClientError, Conflict
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster
from kvbus.testing import Recorder, write_history
from kvbus.testing.harness.recording import RecordingClient
from tests.live.local_cluster import run_kvbus
from tests.live.polling import wait_for
from tests.live.threads import in_threads

pytestmark = pytest.mark.tier("data")


CLIENTS = 6
KEYS = [b"register-%d" % number for number in range(8)]
PAUSE_SECONDS = 4.0


@contextmanager
def clients_at_work(work: Callable[[int, Event], None]) -> Iterator[None]:
    is_over = Event()
    with in_threads(is_over, [partial(work, number, is_over) for number in range(CLIENTS)]):
        yield


def busiest_leader(cluster: TemporaryCluster) -> str:
    """Return the node that reports leading the most partitions."""
    led = dict[str, int]()
    for name in cluster.nodes:
        with cluster.client(name, deadline_ms=10_000) as client:
            led[name] = int(str(client.stats()["cp_leaders"]))
    return max(led, key=led.__getitem__)


def wait_for_leaders(cluster: TemporaryCluster, patience: float) -> float:
    """Wait until every node knows a leader for each partition, and return the elapsed seconds."""
    begun = monotonic()

    def leaderless() -> list[object]:
        return [readiness(node.http).get("partitions_without_leader") for node in cluster.nodes.values()]

    wait_for(lambda: set(leaderless()) == {0}, leaderless, seconds=patience, pause_seconds=0.02)
    return monotonic() - begun


def wait_for_writes(kept: list[bytes], count: int) -> None:
    """Wait until the clients have added ``count`` more acknowledged writes to ``kept``."""
    goal = len(kept) + count
    wait_for(lambda: len(kept) >= goal, "the cluster accepts no writes", seconds=30, pause_seconds=0.05)


def disturb(cluster: TemporaryCluster, rounds: int) -> None:
    """Alternately kill and pause the busiest leader."""
    for number in range(rounds):
        victim = cluster.nodes[busiest_leader(cluster)]
        if number % 2:
            victim.pause()
            sleep(PAUSE_SECONDS)
            victim.resume()
        else:
            victim.kill()
            sleep(1)
            cluster.start(victim.name)
        sleep(0.5)


@pytest.mark.parametrize("rounds", [2, pytest.param(10, marks=pytest.mark.long)])
def test_leader_failures_keep_the_history_linearizable_and_lose_no_write(tmp_path: Path, rounds: int) -> None:
    recorder, kept = Recorder(), list[bytes]()
    with TemporaryCluster(3, {"default": {"mode": "cp"}}) as cluster:

        def work(number: int, is_over: Event) -> None:
            rng, seen, count = Random(number), dict[bytes, int](), 0
            with cluster.cluster_client(deadline_ms=3000) as plain:
                client = RecordingClient(plain, recorder, monotonic, number)
                while not is_over.wait(0.01):
                    count += 1
                    key, value = rng.choice(KEYS), b"%d-%d" % (number, count)
                    try:
                        kind = rng.choice(["get", "put", "cas", "keep"])
                        if kind == "get":
                            seen[key] = client.get(key).rev or 0
                        elif kind == "put":
                            seen[key] = client.put(key, value).rev or 0
                        elif kind == "cas":
                            seen[key] = client.cas(key, value, rev=seen.get(key, 0)).rev or 0
                        else:
                            plain.put(value, value)
                            kept.append(value)
                    except Conflict as conflict:
                        seen[key] = int(str(conflict.details["rev"]))
                    except ClientError:
                        pass

        wait_for_leaders(cluster, 10)
        with clients_at_work(work):
            wait_for_writes(kept, 25 * rounds)
            disturb(cluster, rounds)
            wait_for_writes(kept, 25 * rounds)
        for node in cluster.nodes.values():
            node.kill()
        for name in cluster.nodes:
            cluster.launch(name)
        wait_for(lambda: all(readiness(node.http) for node in cluster.nodes.values()), pause_seconds=0.02)
        took = wait_for_leaders(cluster, 10)
        with cluster.cluster_client() as client:
            found = client.get_many(kept, deadline_ms=20_000)
            for key in KEYS:
                RecordingClient(client, recorder, monotonic, CLIENTS).get(key)
    lost = [key for key, reply in zip(kept, found, strict=True) if isinstance(reply, ClientError) or reply.value != key]
    assert lost == []
    # Only the long form runs alone, and can therefore bound a time.
    assert took < 5 or rounds == 2
    write_history(recorder.history(), tmp_path / "history.jsonl")
    judged = run_kvbus("check-history", str(tmp_path / "history.jsonl"), "--model", "register")
    print(f"leaders {took:.1f} s after the start; {len(kept)} writes kept\n{judged.stdout}")
    assert judged.returncode == 0, judged.stdout


@pytest.mark.slow
def test_rolling_restart_fails_no_operation() -> None:
    failed, seconds = list[str](), list[float]()
    with TemporaryCluster(3, {"default": {"mode": "cp"}}) as cluster:
        wait_for_leaders(cluster, 10)

        def work(number: int, is_over: Event) -> None:
            with cluster.cluster_client() as client:
                count = 0
                while not is_over.wait(0.005):
                    count += 1
                    key, begun = b"%d-%d" % (number, count % 100), monotonic()
                    try:
                        client.put(key, b"%d" % count)
                        assert client.get(key).value == b"%d" % count
                    except ClientError as error:
                        failed.append(repr(error))
                    seconds.append(monotonic() - begun)

        with clients_at_work(work):
            for name, node in cluster.nodes.items():
                node.stop()
                cluster.start(name)
                sleep(1)
    slow = [each for each in seconds if each > 1]
    print(f"{len(seconds)} pairs of operations, {len(failed)} failed, the longest took {max(seconds):.2f} s")
    assert failed == []
    assert len(seconds) > 500
    assert slow == []
