"""``python -m benchmarks.keys``: measure the CPU cost of encryption in the nodes and the client.

A secured and an unsecured cluster run at the same time and are measured alternately.
"""

from __future__ import annotations

import asyncio
import os
import sys
from argparse import ArgumentParser
from time import monotonic

from benchmarks.harness.machine import cpu_seconds
from benchmarks.harness.report import Spread
from kvbus import AsyncClient
from kvbus.local.temporary import TemporaryCluster

_ROUNDS, _SECONDS, _KEYS = 7, 1.5, 10_000
_VALUE = b"v" * 100
_IN_FLIGHT = 64


async def _work(client: AsyncClient, op: str, worker: int, until: float) -> int:
    count = 0
    while monotonic() < until:
        key = b"%d" % ((worker + _IN_FLIGHT * count) % _KEYS)
        await (client.put(key, _VALUE) if op == "put" else client.get(key))
        count += 1
    return count


async def _microseconds(cluster: TemporaryCluster, op: str, packing: bool) -> float:
    """Return the CPU time per operation in µs, with 64 operations in flight."""
    pids = [os.getpid(), *(node.pid for node in cluster.nodes.values() if node.pid is not None)]
    addresses = [node.client for node in cluster.nodes.values()]
    async with AsyncClient(addresses, packing=packing, key=cluster.key) as client:
        await client.put(b"0", _VALUE)
        before, until = cpu_seconds(pids) or 0.0, monotonic() + _SECONDS
        count = sum(await asyncio.gather(*[_work(client, op, worker, until) for worker in range(_IN_FLIGHT)]))
        return ((cpu_seconds(pids) or 0.0) - before) / count * 1e6


def main() -> None:
    """Run the benchmark and print the results."""
    ArgumentParser(prog="python -m benchmarks.keys", description=__doc__).parse_args()
    loops = [(op, packing) for op in ("put", "get") for packing in (True, False)]
    plain: dict[tuple[str, bool], list[float]] = {loop: [] for loop in loops}
    locked: dict[tuple[str, bool], list[float]] = {loop: [] for loop in loops}
    with TemporaryCluster(3) as one, TemporaryCluster(3, secure=True) as other:
        for number in range(_ROUNDS):
            for loop in loops:
                plain[loop].append(asyncio.run(_microseconds(one, *loop)))
                locked[loop].append(asyncio.run(_microseconds(other, *loop)))
            print(f"round {number + 1}/{_ROUNDS}", file=sys.stderr)
    for op, packing in loops:
        before, after = plain[op, packing], locked[op, packing]
        ratio = Spread.of([with_keys / without for with_keys, without in zip(after, before, strict=True)])
        frames = "packed" if packing else "one per frame"
        shown = f"{Spread.of(before).median:.0f} µs, encrypted {Spread.of(after).median:.0f} µs"
        factor = f"{ratio.median:.2f} ({ratio.least:.2f}-{ratio.greatest:.2f})"
        print(f"{op}, {_IN_FLIGHT} in flight, {frames}: {shown}, x {factor}")


if __name__ == "__main__":
    main()
