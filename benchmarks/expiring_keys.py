"""``python -m benchmarks.expiring_keys``: check whether three nodes sustain a rate of new keys with a TTL.

A cluster accepts more such keys than it can remove, so the rate of its writes alone would mislead. A rate is
*sustainable* if no write fails and the lag of the removal does not grow for ten minutes. Nothing else runs on the
cluster. Its grace period and its memory budget are small, so that keys expire in tables. A run takes 13 minutes.
"""

import asyncio
import gc
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import count
from statistics import fmean
from time import monotonic
from typing import Annotated, NamedTuple, cast

import typer

from benchmarks.endurance_checks import Check
from benchmarks.harness import event_loop
from benchmarks.harness.measurement import VALUE_BYTES
from kvbus import AsyncClient, ClientError
from kvbus.local.temporary import TemporaryCluster

_TTL_SECONDS, _GRACE_SECONDS = 150, 4
"""With a short TTL, the records of a block expire together, so their removal would be unusually cheap."""
_SETTINGS = {"KVBUS_REPAIR__TOMBSTONE_GRACE_S": str(_GRACE_SECONDS), "KVBUS_STORAGE__MEMORY_BUDGET": "32MiB"}
_BATCH_CLIENTS, _BATCH_KEYS, _SINGLE_CLIENTS = 8, 100, 32
"""Each client has one request in flight, so it cannot combine single requests into batches."""
_RUN_SECONDS, _SECONDS_PER_LINE = 600, 30
_MIN_STORED = 0.99
_MAX_LAG_GROWTH_SECONDS = 5.0
"""The AP lag rises and falls by about this much with each collection."""


class Mode(StrEnum):
    """The mode of the keyspace."""

    AP = "ap"
    CP = "cp"


class Sample(NamedTuple):
    """The highest lag of the nodes at the time ``seconds``, and the number of keys that were stored until then."""

    seconds: float
    lag_seconds: float
    stored: int


def main(
    rate: Annotated[int, typer.Option(ge=1, description="New keys per second.")],
    mode: Annotated[Mode, typer.Option(description="The mode of the keyspace.")] = Mode.AP,
    single: Annotated[
        bool, typer.Option("--single", description=f"Put one key per request, not {_BATCH_KEYS}.")
    ] = False,
) -> None:
    """Write new keys with a TTL to three nodes. Exit with 1 if the rate is not sustainable."""
    os.environ.update(_SETTINGS)
    gc.freeze()
    load = _Load(rate, *((_SINGLE_CLIENTS, 1) if single else (_BATCH_CLIENTS, _BATCH_KEYS)))
    with TemporaryCluster(3, {"default": {"mode": mode.value}}) as cluster:
        addresses = [node.client for node in cluster.nodes.values()]
        samples = event_loop.run(_measure(addresses, mode, load))
    outcomes = list(checks(samples, rate, load.failures))
    for check in outcomes:
        print(f"{'ok    ' if check.passed else 'FAILED'} {check.text}")
    raise typer.Exit(0 if all(check.passed for check in outcomes) else 1)


def checks(samples: Sequence[Sample], rate: int, failures: Counter[str]) -> Iterator[Check]:
    """Yield the conditions under which ``rate`` is sustainable."""
    stored = _stored_per_second(samples)
    yield Check(stored >= _MIN_STORED * rate, f"{stored:,.0f} of {rate:,} keys per second were stored")
    yield Check(not failures, ", ".join([f"{failures.total():,} writes failed", *failures]))
    size = len(samples) // 3
    first, middle, last = (
        fmean(each.lag_seconds for each in part) for part in (samples[:size], samples[size:-size], samples[-size:])
    )
    # A growing lag raises the removal's share of the time, so it can fall again in the last third.
    bound = first + _MAX_LAG_GROWTH_SECONDS
    text = f"the mean lag is {first:.1f}, {middle:.1f} and {last:.1f} s in the thirds of the run (bound: {bound:.1f} s)"
    yield Check(max(middle, last) <= bound, text)


def _stored_per_second(samples: Sequence[Sample]) -> float:
    return (samples[-1].stored - samples[0].stored) / (samples[-1].seconds - samples[0].seconds)


@dataclass(slots=True)
class _Load:
    """Clients that together write ``rate`` keys per second. A client that is late catches up."""

    rate: int
    clients: int
    keys_per_request: int
    stored: int = 0
    failures: Counter[str] = field(default_factory=Counter[str])

    async def write(self, client: AsyncClient, number: int, began: float) -> None:
        """Send the requests of the client with this ``number``, until the task is cancelled."""
        for turn in count(number, self.clients):
            await asyncio.sleep(began + turn * self.keys_per_request / self.rate - monotonic())
            values = {os.urandom(16).hex(): os.urandom(VALUE_BYTES) for _ in range(self.keys_per_request)}
            replies = await client.put_many(values, raise_on_error=False, ttl_ms=_TTL_SECONDS * 1000)
            errors = [type(reply).__name__ for reply in replies if isinstance(reply, ClientError)]
            self.stored += len(replies) - len(errors)
            self.failures.update(errors)


async def _measure(addresses: list[str], mode: Mode, load: _Load) -> list[Sample]:
    """Run ``load``, and sample it every second from the end of the first key's TTL and grace period."""
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(AsyncClient(each, routing="direct")) for each in addresses]
        clients = [await stack.enter_async_context(AsyncClient(addresses)) for _ in range(load.clients)]
        # The first writes wait for the elections of the new cluster.
        await clients[0].put_many(
            {f"warm-up/{number}": b"" for number in range(100)}, deadline_ms=30_000, raise_on_error=False
        )
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        began, samples = monotonic(), list[Sample]()
        for number, client in enumerate(clients):
            stack.callback(tasks.create_task(load.write(client, number, began)).cancel)
        for second in range(_RUN_SECONDS + 1):
            await asyncio.sleep(began + _TTL_SECONDS + _GRACE_SECONDS + second - monotonic())
            stats = [cast("dict[str, int]", await node.stats()) for node in nodes]
            lag_seconds = max(each[f"{mode}_collection_lag_seconds"] for each in stats)
            samples.append(Sample(monotonic() - began, lag_seconds, load.stored))
            if second and not second % _SECONDS_PER_LINE:
                recent = samples[-1 - _SECONDS_PER_LINE :]
                print(
                    f"{second / 60:4.1f} min: {_stored_per_second(recent):,.0f} keys/s, "
                    f"highest lag {max(each.lag_seconds for each in recent)} s, {load.failures.total():,} failed",
                    flush=True,
                )
    return samples


if __name__ == "__main__":
    typer.run(main)
