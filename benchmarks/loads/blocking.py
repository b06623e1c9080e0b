"""One request at a time through the blocking Python client: ``python -m benchmarks.loads.blocking ADDRESS,… [KEY]``."""

import sys
from collections.abc import Callable, Sequence
from random import Random
from time import perf_counter

from benchmarks.harness.event_loop import run
from benchmarks.harness.measurement import KEYS, VALUE_BYTES, WARMUP_SECONDS, BenchmarkError, Sample
from benchmarks.loads.command_loop import Request, number, serve_requests
from kvbus import Client

_VALUE = b"v" * VALUE_BYTES
_FILL_DEADLINE_MS = 60_000


class BlockingLoad:
    """A blocking client and the keys that it uses."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._keys: Sequence[bytes] = [b"sync-%012d" % index for index in range(KEYS)]
        self._random = Random().random

    def fill(self) -> None:
        """Write every key once."""
        self._client.put_many(dict.fromkeys(self._keys, _VALUE), deadline_ms=_FILL_DEADLINE_MS, raise_on_error=True)

    def operation(self, op: str) -> Callable[[], object]:
        """Return a function that puts or gets a random key."""
        client, keys, random = self._client, self._keys, self._random

        def get() -> None:
            if client.get(keys[int(random() * len(keys))]).value != _VALUE:
                raise BenchmarkError("a get returned a value that was not written")

        return get if op == "get" else lambda: client.put(keys[int(random() * len(keys))], _VALUE)

    def measure(self, op: str, seconds: float) -> Sample:
        """Send one request after another for ``seconds``.

        Raises:
            ClientError: A request failed.
        """
        operation, begin = self.operation(op), perf_counter() + WARMUP_SECONDS
        latencies_us: list[float] = []
        while (started_at := perf_counter()) < begin + seconds:
            operation()
            if started_at >= begin:
                latencies_us.append((perf_counter() - started_at) * 1e6)
        return Sample.of(latencies_us, seconds)


async def serve(addresses: str, key: str | None = None) -> None:
    """Serve the commands ``{op: fill}`` and ``{op: put | get, seconds}``. ``key`` is a credentials file."""
    with Client(addresses, key=key) as client:
        load = BlockingLoad(client)

        async def answer(request: Request) -> Sample | None:
            if request["op"] == "fill":
                load.fill()
                return None
            return load.measure(str(request["op"]), number(request, "seconds"))

        await serve_requests(answer)


if __name__ == "__main__":
    run(serve(*sys.argv[1:]))
