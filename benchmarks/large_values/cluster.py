"""A cluster of three nodes that holds large values, and closed-loop clients for it on plain sockets."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, cycle
from pathlib import Path
from random import Random, choice, randrange
from time import monotonic, sleep

import cbor2
import zmq

from benchmarks.harness.measurement import BenchmarkError, Op, Sample
from benchmarks.harness.processes import Children, module, run
from tests.live.local_cluster import LocalCluster
from tests.live.processes import children, cpu_seconds

NODES, BATCH_KEYS = 3, 16
_DISTINCT_VALUES = 512
_STRIDE = 7919
"""A prime, with which the keys of a batch are distinct and scattered."""
_REPLY_MS, _RETRY_SECONDS = 20_000, 0.02
_IDLE_SHARE, _MAX_SETTLE_SECONDS = 0.1, 120


@dataclass(frozen=True, slots=True)
class Data:
    """The data set. ``values`` has the values from which writes choose."""

    keys: int
    value_bytes: int
    values: list[bytes]

    @classmethod
    def generate(cls, total_bytes: int, value_bytes: int, *, is_json: bool) -> Data:
        random = Random(1)
        values = [
            _json_like(random, value_bytes) if is_json else random.randbytes(value_bytes)
            for _ in range(_DISTINCT_VALUES)
        ]
        keys = total_bytes // value_bytes
        return cls(keys + (keys % _STRIDE == 0), value_bytes, values)

    def key(self, number: int) -> bytes:
        return b"key-%012d" % (number * _STRIDE % self.keys)

    def request(self, op: Op, first: int) -> bytes:
        """Encode a request for the keys from number ``first`` on."""
        keys = [self.key(first + at) for at in range(BATCH_KEYS if op.endswith("_many") else 1)]
        fields: dict[Op, dict[str, object]] = {
            "get": {"op": "get", "key": keys[0]},
            "put": {"op": "put", "key": keys[0], "value": choice(self.values)},
            "get_many": {"op": "mget", "keys": keys},
            "put_many": {"op": "mput", "keys": keys, "values": [choice(self.values) for _ in keys]},
        }
        return cbor2.dumps({"id": 1, **fields[op]})


def _json_like(random: Random, size: int) -> bytes:
    """Return the start of a list of orders, which LZ4 compresses to less than half."""
    states = ("open", "paid", "shipped", "returned")
    orders = [
        {"id": random.randbytes(6).hex(), "state": random.choice(states), "price": random.randrange(10_000) / 100}
        for _ in range(size // 40)
    ]
    return json.dumps(orders).encode()[:size]


def written_bytes(pids: list[int]) -> int:
    """Return the bytes that the processes have written to the disk."""
    counters = (Path(f"/proc/{pid}/io").read_text() for pid in pids)
    return sum(int(re.findall(r"(?m)^write_bytes: (\d+)", text)[0]) for text in counters)


class Cluster:
    """Three nodes, which stop together with ``processes``."""

    def __init__(self, processes: Children, data: Data, mode: str, engine: str, budget_mib: int) -> None:
        self.data = data
        self.local = LocalCluster(processes.folder / mode, lambda arguments: run(module("kvbus", *arguments), 60))
        processes.cleanup.callback(self.local.down)
        self.local.up(NODES, f'[storage]\nengine = "{engine}"\nmemory_budget = "{budget_mib}MiB"\n', mode=mode)

    def process_ids(self) -> list[int]:
        """Return the process ids of the nodes and of their storage workers."""
        return [pid for node in self.local.pids for pid in (node, *children(node))]

    def fill(self) -> None:
        """Write every key once, and wait until the flushes and compactions have ended."""
        self._run(NODES, (self.data.request("put_many", first) for first in range(0, self.data.keys, BATCH_KEYS)))
        self.settle()

    def settle(self) -> None:
        """Wait until the nodes are almost idle."""
        pids = self.process_ids()
        for _ in range(_MAX_SETTLE_SECONDS):
            before = cpu_seconds(*pids)
            sleep(1)
            if cpu_seconds(*pids) - before < _IDLE_SHARE:
                return

    def measure(self, op: Op, clients: int, seconds: float) -> Sample:
        """Run clients with one request each. They do not route, and a refused request counts as an error."""
        started_at = monotonic()

        def requests() -> Iterator[bytes]:
            while monotonic() < started_at + seconds:
                yield self.data.request(op, randrange(self.data.keys))

        latencies_us, errors = self._run(clients, requests())
        return Sample.of(latencies_us, (monotonic() - started_at) / (BATCH_KEYS if "many" in op else 1), errors)

    def _run(self, clients: int, requests: Iterator[bytes]) -> tuple[list[float], int]:
        """Send each request until it succeeds. Return the latencies and the number of failed attempts."""
        latencies_us, errors, poller = list[float](), count(), zmq.Poller()
        sent: dict[zmq.Socket[bytes], tuple[bytes, float]] = {}
        with zmq.Context[zmq.Socket[bytes]]() as context:
            context.setsockopt(zmq.LINGER, 0)
            sockets = [context.socket(zmq.DEALER) for _ in range(clients)]
            for socket, address, request in zip(sockets, cycle(self.local.addresses), requests):
                socket.connect(address)
                poller.register(socket, zmq.POLLIN)
                sent[socket] = request, monotonic()
                socket.send(request)
            while sent:
                if not (ready := poller.poll(_REPLY_MS)):
                    raise BenchmarkError("the nodes do not reply")
                for socket, _ in ready:
                    reply = cbor2.loads(socket.recv())
                    if not reply["ok"] or reply.get("errors"):
                        next(errors)
                        sleep(_RETRY_SECONDS)
                        socket.send(sent[socket][0])
                        continue
                    if not all(reply.get("values", ())) or reply.get("values") == []:
                        raise BenchmarkError("a key is missing")
                    latencies_us.append((monotonic() - sent.pop(socket)[1]) * 1e6)
                    if request := next(requests, b""):
                        sent[socket] = request, monotonic()
                        socket.send(request)
            for socket in sockets:
                socket.close()
        return latencies_us, next(errors)
