"""A closed-loop load generator that uses the Python client: ``python -m benchmarks.loads.client ADDRESS,…``.

Each worker has one operation in flight. No two workers write the same key, so puts to a key are never concurrent.
"""

import asyncio
import sys
from dataclasses import replace
from random import Random, sample
from time import perf_counter

from benchmarks.harness.event_loop import run
from benchmarks.harness.measurement import BATCH_KEYS, KEYS, VALUE_BYTES, WARMUP_SECONDS, Sample
from benchmarks.loads.command_loop import Request, number, serve_requests
from kvbus import AsyncClient
from kvbus.errors import ClientError

_VALUE = b"v" * VALUE_BYTES
_BATCH = 512
_COUNTERS = "counters"
_COUNTER_KEY = b"hot"
_NEW_KEYSPACE_SECONDS = 1.0


class KvbusLoad:
    """One client's keys, and the results of the current measurement."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._keys = [b"pack-%012d" % index for index in range(KEYS)]
        self._latencies_us: list[float] = []
        self._errors = 0
        self._last_error = ""
        self._from = self._until = 0.0
        self._increments = 0
        self._random = Random().random

    async def fill(self) -> None:
        """Write every key once.

        Raises:
            ClientError: A put failed.
        """
        for start in range(0, KEYS, _BATCH):
            await asyncio.gather(*[self._client.put(key, _VALUE) for key in self._keys[start : start + _BATCH]])

    async def measure(self, op: str, outstanding: int, seconds: float) -> Sample:
        """Keep ``outstanding`` operations in flight for ``seconds``."""
        if op == "incr":
            await self._reset_counter()
        self._latencies_us, self._errors, self._last_error = [], 0, ""
        self._from = perf_counter() + WARMUP_SECONDS
        self._until = self._from + seconds
        batches = {"put_many": self._put_many, "get_many": self._get_many}
        work = {"put": self._put, "get": self._get, "incr": self._increment, **batches}[op]
        await asyncio.gather(*[work(worker, outstanding) for worker in range(outstanding)])
        if op == "incr" and not self._errors:
            await self._check_counter()
        calls = Sample.of(self._latencies_us, seconds, self._errors, self._last_error)
        return replace(calls, ops_per_second=calls.ops_per_second * BATCH_KEYS) if op in batches else calls

    async def _put(self, worker: int, workers: int) -> None:
        client, keys = self._client, self._keys
        random, share = self._random, len(keys) // workers
        while (started_at := perf_counter()) < self._until:
            index = worker + workers * int(random() * share)
            try:
                await client.put(keys[index], _VALUE)
            except ClientError as error:
                self._failed(error)
            else:
                self._answered(started_at)

    async def _get(self, worker: int, workers: int) -> None:
        client, keys = self._client, self._keys
        random, count = self._random, len(keys)
        while (started_at := perf_counter()) < self._until:
            try:
                values = (await client.get(keys[int(random() * count)])).values
            except ClientError as error:
                self._failed(error)
            else:
                self._answered(started_at)
                if len(values) != 1:
                    self._errors += 1
                    self._last_error = f"a key has {len(values)} values instead of one"

    async def _put_many(self, worker: int, workers: int) -> None:
        keys = self._keys[worker::workers]
        while (started_at := perf_counter()) < self._until:
            try:
                await self._client.put_many(dict.fromkeys(sample(keys, BATCH_KEYS), _VALUE), raise_on_error=True)
            except ClientError as error:
                self._failed(error)
            else:
                self._answered(started_at)

    async def _get_many(self, worker: int, workers: int) -> None:
        while (started_at := perf_counter()) < self._until:
            try:
                await self._client.get_many(sample(self._keys, BATCH_KEYS), raise_on_error=True)
            except ClientError as error:
                self._failed(error)
            else:
                self._answered(started_at)

    async def _reset_counter(self) -> None:
        """Add the typed keyspace at the first use, so that a run without this scenario does not have it."""
        if not self._increments:
            await self._client.admin("keyspace", {"name": _COUNTERS, "typed": True})
            await asyncio.sleep(_NEW_KEYSPACE_SECONDS)
        await self._client.delete(_COUNTER_KEY, keyspace=_COUNTERS)
        self._increments = 0

    async def _increment(self, worker: int, workers: int) -> None:
        while (started_at := perf_counter()) < self._until:
            try:
                await self._client.incr(_COUNTER_KEY, keyspace=_COUNTERS)
            except ClientError as error:
                self._failed(error)
            else:
                self._increments += 1
                self._answered(started_at)

    async def _check_counter(self) -> None:
        number = int((await self._client.get(_COUNTER_KEY, keyspace=_COUNTERS)).value or 0)
        if number != self._increments:
            self._errors += 1
            self._last_error = f"the counter is {number} after {self._increments} increments"

    def _answered(self, started_at: float) -> None:
        now = perf_counter()
        if self._from <= now < self._until:
            self._latencies_us.append((now - started_at) * 1e6)

    def _failed(self, error: ClientError) -> None:
        self._errors += 1
        self._last_error = f"{error.code}: {error}"


async def serve(addresses: str) -> None:
    """Serve the commands ``{op: fill}`` and ``{op: put | get | put_many | get_many | incr, outstanding, seconds}``."""
    async with AsyncClient(addresses) as client:
        load = KvbusLoad(client)

        async def answer(request: Request) -> Sample | None:
            if request["op"] == "fill":
                await load.fill()
                return None
            outstanding = int(number(request, "outstanding"))
            return await load.measure(str(request["op"]), outstanding, number(request, "seconds"))

        await serve_requests(answer)


if __name__ == "__main__":
    run(serve(sys.argv[1]))
