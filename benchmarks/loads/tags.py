"""A closed-loop load generator for a CP keyspace with hash tags: ``python -m benchmarks.loads.tags ADDRESS,…``.

A transaction checks the revisions of the two keys of a tag and overwrites both. No two workers use the same tag, so
transactions never conflict. A scan returns the last ten keys of one large tag with their values, and a get reads a
random key of that tag.
"""

import asyncio
import sys
from random import randrange
from time import perf_counter

from benchmarks.harness.event_loop import run
from benchmarks.harness.measurement import KEYS, VALUE_BYTES, WARMUP_SECONDS, BenchmarkError, Sample
from benchmarks.loads.command_loop import Request, number, serve_requests
from kvbus import AsyncClient
from kvbus.errors import ClientError

_VALUE = b"v" * VALUE_BYTES
_ORDERS = b"{shop}/order/"
_SCAN_LIMIT = 10
_FILL_DEADLINE_MS = 60_000


class TagsLoad:
    """The keys of the workloads, and the current revisions of the keys that transactions write."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._pairs = [(b"{%010d}/a" % tag, b"{%010d}/b" % tag) for tag in range(KEYS // 2)]
        self._orders = [b"%b%06d" % (_ORDERS, index) for index in range(KEYS)]
        self._revisions: dict[bytes, int] = {}

    async def fill(self) -> None:
        """Write every key once.

        Raises:
            ClientError: A put failed.
        """
        keys = [*(key for pair in self._pairs for key in pair), *self._orders]
        items = dict.fromkeys(keys, _VALUE)
        replies = await self._client.put_many(items, raise_on_error=True, deadline_ms=_FILL_DEADLINE_MS)
        for key, reply in zip(keys, replies, strict=True):
            self._revisions[key] = reply.rev or 0

    async def measure(self, op: str, outstanding: int, seconds: float) -> Sample:
        """Keep ``outstanding`` operations in flight for ``seconds``."""
        operation = {"txn": self._txn, "scan": self._scan, "get": self._get}[op]
        latencies_us: list[float] = []
        errors: list[str] = []
        start = perf_counter() + WARMUP_SECONDS
        end = start + seconds

        async def work(worker: int) -> None:
            while (started_at := perf_counter()) < end:
                try:
                    await operation(worker, outstanding)
                except (ClientError, BenchmarkError) as error:
                    errors.append(str(error))
                else:
                    if start <= (now := perf_counter()) < end:
                        latencies_us.append((now - started_at) * 1e6)

        await asyncio.gather(*map(work, range(outstanding)))
        return Sample.of(latencies_us, seconds, len(errors), errors[-1] if errors else "")

    async def _txn(self, worker: int, workers: int) -> None:
        first, second = self._pairs[worker + workers * randrange(len(self._pairs) // workers)]
        revisions = self._revisions
        expect = {first: revisions[first], second: revisions[second]}
        reply = await self._client.txn(expect=expect, put={first: _VALUE, second: _VALUE})
        revisions[first] = revisions[second] = reply.rev or 0

    async def _scan(self, worker: int, workers: int) -> None:
        entries = self._client.scan(_ORDERS, reverse=True, limit=_SCAN_LIMIT, with_values=True)
        if [entry.key async for entry in entries] != self._orders[: -_SCAN_LIMIT - 1 : -1]:
            raise BenchmarkError("a scan returned the wrong keys")

    async def _get(self, worker: int, workers: int) -> None:
        if (await self._client.get(self._orders[randrange(KEYS)])).value != _VALUE:
            raise BenchmarkError("a get returned the wrong value")


async def serve(addresses: str) -> None:
    """Serve the commands ``{op: fill}`` and ``{op: txn | scan | get, outstanding, seconds}``."""
    async with AsyncClient(addresses) as client:
        load = TagsLoad(client)

        async def answer(request: Request) -> Sample | None:
            if request["op"] == "fill":
                await load.fill()
                return None
            outstanding = int(number(request, "outstanding"))
            return await load.measure(str(request["op"]), outstanding, number(request, "seconds"))

        await serve_requests(answer)


if __name__ == "__main__":
    run(serve(sys.argv[1]))
