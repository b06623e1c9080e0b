"""``python -m benchmarks.sites``: measure the outage and recovery of a data centre under load.

Two data centres have three nodes each and are 80 ms apart. The traffic between them is measured with ``ss`` (iproute2).

The cluster serves 200 operations per second, a tenth of which are puts. The traffic after the outage includes these new
writes.
"""

import os
import re
import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import shake_128
from random import random, randrange
from statistics import median
from time import monotonic, sleep
from typing import Annotated

import typer

from benchmarks.harness.measurement import VALUE_BYTES
from benchmarks.loads.open_loop import Measurement, WrongResult, under_load
from kvbus import AsyncClient, Client, GetReply
from kvbus.config.data_centres import Sites
from kvbus.local.temporary import TemporaryCluster
from tests.live.polling import wait_for
from tests.live.processes import cpu_seconds

_EAST, _WEST = ("n1", "n2", "n3"), ("n4", "n5", "n6")
_DELAY_MS = 80
_SAMPLE_STEP = 401
_PUT_SHARE, _BATCH_KEYS = 0.1, 2000
_QUIET_SECONDS, _QUIET_SHARE = 12.0, 0.02
_AFTER_SECONDS = 70
"""By this time after the recovery, anti-entropy has compared all replicas."""
_wait_for = partial(wait_for, seconds=1200, pause_seconds=1)


def main(
    keys: Annotated[int, typer.Option(ge=1, description="The number of keys that change during the outage.")] = 100_000,
    away: Annotated[float, typer.Option(ge=5, description="The duration of the outage in seconds.")] = 600,
) -> None:
    """Measure latency and WAN traffic while one of two data centres fails and recovers."""
    with TemporaryCluster(sites=Sites.of({"east": 3, "west": 3}), delay_ms=_DELAY_MS) as cluster:
        with cluster.client("n1", deadline_ms=60_000) as client:
            write_all(client, keys)
        _wait_for(partial(_is_quiet, cluster), "the nodes are busy")
        _one_at_a_time(cluster, "AP", min(keys, 1000))
        _lose_west(cluster, keys, away)
    os.environ["KVBUS_CLUSTER__LEADER_DC"] = "east"
    sites = Sites.of({"east": 2, "west": 2, "north": "witness"})
    with TemporaryCluster(keyspaces={"default": {"mode": "cp"}}, sites=sites, delay_ms=_DELAY_MS) as cluster:
        sleep(10)
        _one_at_a_time(cluster, "CP", 50)


def key_of(number: int) -> bytes:
    return b"key-%012d" % number


def value_of(number: int, generation: int) -> bytes:
    """Return the incompressible value of a key in the given generation."""
    return shake_128(b"%d %d" % (number, generation)).digest(VALUE_BYTES)


def write_all(client: Client, keys: int, generation: int = 0) -> None:
    """Write each key once."""
    for first in range(0, keys, _BATCH_KEYS):
        client.put_many({key_of(at): value_of(at, generation) for at in range(first, min(first + _BATCH_KEYS, keys))})


def _is_quiet(cluster: TemporaryCluster) -> bool:
    """Return whether the nodes have finished the background work that follows writes."""
    pids = [node.pid for node in cluster.nodes.values() if node.pid is not None]
    before = cpu_seconds(*pids)
    sleep(_QUIET_SECONDS)
    return cpu_seconds(*pids) - before < _QUIET_SECONDS * _QUIET_SHARE * len(pids)


async def _request(keys: int, generation: int, client: AsyncClient) -> str:
    number = randrange(keys)
    if random() < _PUT_SHARE:
        await client.put(key_of(number), value_of(number, generation))
        return "put"
    if not (await client.get(key_of(number))).values:
        raise WrongResult("a get found no value")
    return "get"


def _one_at_a_time(cluster: TemporaryCluster, mode: str, count: int) -> None:
    def median_ms(send: Callable[[int], object]) -> float:
        times: list[float] = []
        for number in range(count):
            started_at = monotonic()
            send(number)
            times.append(monotonic() - started_at)
        return median(times) * 1000

    with cluster.client("n1") as client:
        put = median_ms(lambda number: client.put(key_of(number), value_of(number, 0)))
        get = median_ms(lambda number: client.get(key_of(number)))
    print(f"{mode}, one in flight: puts p50 {put:.1f} ms, gets p50 {get:.1f} ms", flush=True)


def _lose_west(cluster: TemporaryCluster, keys: int, away: float) -> None:
    def measure(work: Callable[[], object], generation: int = 0) -> Measurement:
        return under_load([cluster.nodes[name].client for name in _EAST], partial(_request, keys, generation), work)

    print("both up:   ", measure(partial(sleep, 20)), flush=True)
    before = _wan_bytes(cluster)
    with cluster.client("n1", deadline_ms=60_000) as client:
        write_all(client, keys, 1)
    one_copy = _wan_bytes(cluster) - before
    for name in _WEST:
        cluster.nodes[name].kill()
    with cluster.client("n1", deadline_ms=60_000) as client:
        write_all(client, keys, 2)
    print("west down: ", measure(partial(sleep, away), 2), flush=True)

    def recover() -> None:
        started_at = monotonic()
        for name in _WEST:
            cluster.launch(name)
        for name in _WEST:
            with cluster.client(name, deadline_ms=60_000) as client:
                client.ping()
        cluster.apply_dc_delay(*_WEST)
        _wait_for(lambda: not _stale(cluster, range(0, keys, _SAMPLE_STEP)))
        print(f"a sample of the western replicas is up to date after {monotonic() - started_at:.0f} s", flush=True)
        _wait_for(lambda: not _stale(cluster, range(keys)))
        print(f"all western replicas are up to date after {monotonic() - started_at:.0f} s", flush=True)
        sleep(max(0.0, started_at + _AFTER_SECONDS - monotonic()))

    print("west back: ", measure(recover, 2), flush=True)
    print(
        f"WAN traffic: {_wan_bytes(cluster) / 1e6:.1f} MB, compared with {one_copy / 1e6:.1f} MB for replicating "
        "the same number of writes normally"
    )
    print("afterwards:", measure(partial(sleep, 20), 2), flush=True)


def _stale(cluster: TemporaryCluster, numbers: Sequence[int]) -> bool:
    """Return whether a western node lacks the latest value of one of these keys. Reads with r=1 repair nothing."""
    for name in _WEST:
        with cluster.client(name, deadline_ms=60_000) as client:
            for first in range(0, len(numbers), 1000):
                chosen = numbers[first : first + 1000]
                replies = client.get_many(map(key_of, chosen), r=1, raise_on_error=False)
                if [each.values for each in replies if isinstance(each, GetReply)] != [
                    [value_of(at, 2)] for at in chosen
                ]:
                    return True
    return False


def _wan_bytes(cluster: TemporaryCluster) -> int:
    """Return the bytes that nodes have sent to the other data centre's peer ports on their current connections."""
    sent = 0
    for sources, destinations in ((_EAST, _WEST), (_WEST, _EAST)):
        ports = " or ".join(f"dport = :{cluster.nodes[name].peer.rpartition(':')[2]}" for name in destinations)
        output = subprocess.run(["ss", "-tinpHO", ports], capture_output=True, text=True, check=True).stdout
        pids = {cluster.nodes[name].pid for name in sources}
        sent += sum(int(size) for pid, size in re.findall(r"pid=(\d+).*bytes_acked:(\d+)", output) if int(pid) in pids)
    return sent


if __name__ == "__main__":
    typer.run(main)
