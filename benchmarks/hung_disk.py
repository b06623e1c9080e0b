"""Failed calls and latency while one disk of three hangs: ``python -m benchmarks.hung_disk``.

Each system gets 200 calls per second at random times, with a deadline of 5 s. Half of the calls are puts of 8 KB.
After 30 s, no fsync of one member returns for two minutes. All clients know all members. kvbus gets half of its calls
from twelve Python clients, and the other half through three gateways. The hung member of etcd is a follower.

A kvbus node keeps running until 8 MiB of writes wait for the fsync, whereas an etcd member blocks at once. The *onset*
lasts until five seconds after the member has blocked. The exit status is 1 if a call to kvbus fails after the onset, or
if the p99 latency is then more than three times its earlier value.
"""

import asyncio
import gc
from argparse import ArgumentParser
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from random import choice, expovariate, randbytes, randrange
from tempfile import TemporaryDirectory
from time import monotonic
from typing import NamedTuple

from redis import RedisError
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from benchmarks.comparison.fsync_delay import FsyncDelay, unsupported
from benchmarks.harness.measurement import BenchmarkError, Sample
from benchmarks.harness.processes import HOST, Children, run
from benchmarks.systems.etcd import Etcd
from benchmarks.systems.go_driver import build
from benchmarks.systems.kvbus_cluster import Kvbus, KvbusCp
from kvbus import AsyncClient, ClientError

_RATE, _KEYS, _VALUE = 200, 1000, randbytes(8000)
_WARMUP_SECONDS, _STALL_AT, _ONSET_SECONDS = 3.0, 30.0, 5.0
_CLIENTS, _GATEWAYS = 12, 3


class Call(NamedTuple):
    """One call. ``due`` counts the seconds from the start of the load."""

    due: float
    seconds: float
    has_failed: bool


async def _load_kvbus(addresses: str, ports: Sequence[int], seconds: float) -> tuple[dict[str, list[Call]], float]:
    """Return the calls of each kind of client, and the time at which the first node last responded."""
    calls: dict[str, list[Call]] = {"Python client": [], "gateway": []}
    start = monotonic()

    async def measure(name: str, due: float, call: Callable[[str], Awaitable[object]]) -> None:
        has_failed = False
        try:
            await call(str(randrange(_KEYS)))
        except ClientError, RedisError:
            has_failed = True
        calls[name].append(Call(due, monotonic() - start - due, has_failed))

    async def await_block() -> float:
        async with AsyncClient(addresses.partition(",")[0], routing="direct") as client:
            while (responded_at := monotonic() - start) < seconds:
                await asyncio.sleep(0.1)
                try:
                    await client.ping()
                except ClientError:
                    return responded_at
        raise BenchmarkError("the node did not block; raise --seconds")

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        clients = [await stack.enter_async_context(AsyncClient(addresses)) for _ in range(_CLIENTS)]
        pools = [Redis(host=HOST, port=port, retry=Retry(NoBackoff(), 0), max_connections=1000) for port in ports]
        gateways = [await stack.enter_async_context(pool) for pool in pools]
        kinds: list[tuple[str, Callable[[str], Awaitable[object]]]] = [
            ("Python client", lambda key: choice(clients).put(key, _VALUE)),
            ("Python client", lambda key: choice(clients).get(key)),
            ("gateway", lambda key: choice(gateways).set(key, _VALUE)),
            ("gateway", lambda key: choice(gateways).get(key)),
        ]
        blocked_at, due = tasks.create_task(await_block()), 0.0
        while (due := due + expovariate(_RATE)) < seconds:
            await asyncio.sleep(start + due - monotonic())
            name, call = choice(kinds)
            tasks.create_task(measure(name, due, call))
    return calls, blocked_at.result()


def _measure_kvbus(system: Kvbus, delay: FsyncDelay, seconds: float) -> bool:
    delay.start(system.start_nodes)
    ports = [system.start_gateway() for _ in range(_GATEWAYS)]
    gc.freeze()
    delay.stall(system.folder_to_stall(), after=_STALL_AT, seconds=seconds)
    calls, blocked_at = asyncio.run(_load_kvbus(system.addresses, ports, _STALL_AT + seconds))
    results = [_report(f"{system.mode.upper()}, {name}", each, blocked_at) for name, each in calls.items()]
    return all(results)


def _measure_etcd(system: Etcd, folder: Path, delay: FsyncDelay, seconds: float) -> None:
    binary = build(folder / "etcd-calls", "etcd_calls.go")
    delay.start(lambda: system.start(1))
    delay.stall(system.folder_to_stall(), after=_STALL_AT, seconds=seconds)
    flags = f"-addresses={system.addresses} -seconds={_STALL_AT + seconds} -rate={_RATE} -keys={_KEYS}"
    lines = run([str(binary), *flags.split(), f"-value={len(_VALUE)}"], 2 * _STALL_AT + seconds).splitlines()
    calls = [Call(float(due), float(latency), failed == "true") for due, latency, failed in map(str.split, lines)]
    _report("etcd", calls, _STALL_AT)


def _report(name: str, calls: Sequence[Call], blocked_at: float) -> bool:
    """Print one row, and return whether it meets the targets."""
    before = [call for call in calls if _WARMUP_SECONDS <= call.due < _STALL_AT]
    after = [call for call in calls if call.due >= blocked_at + _ONSET_SECONDS]
    p99_before, p99_after = (Sample.of([call.seconds * 1e6 for call in part], 1).p99_us for part in (before, after))
    failed = sum(call.has_failed for call in after)
    onset = sum(call.has_failed for call in calls) - failed
    print(f"| {name} | {onset:,} | {len(after):,} | {failed:,} | {p99_before / 1000:,.1f} | {p99_after / 1000:,.1f} |")
    return not failed and p99_after <= 3 * p99_before


def main() -> int:
    """Measure each system once, and print a table."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120.0, help="the duration of the fault")
    seconds, has_passed = parser.parse_args().seconds, True
    if reason := unsupported():
        parser.error(reason)
    print("| System | Failed at the onset | Later calls | Failed later | p99 before (ms) | p99 later (ms) |")
    for make in (Kvbus, KvbusCp, Etcd):
        with TemporaryDirectory() as folder, Children(Path(folder)) as children:
            system, delay = make(children), FsyncDelay()
            children.cleanup.callback(delay.close)
            if reason := system.missing():
                print(f"{system.name} is skipped: {reason}")
            elif isinstance(system, Etcd):
                _measure_etcd(system, children.folder, delay, seconds)
            else:
                has_passed &= _measure_kvbus(system, delay, seconds)
    return 0 if has_passed else 1


if __name__ == "__main__":
    raise SystemExit(main())
