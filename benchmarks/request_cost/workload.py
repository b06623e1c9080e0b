"""The clients that send the requests of each case, and the measurement of one case."""

import random
from collections.abc import Sequence
from dataclasses import astuple
from itertools import cycle, product
from typing import Any

import cbor2
import zmq

from benchmarks.harness.measurement import VALUE_BYTES, BenchmarkError
from benchmarks.request_cost.cluster import IDLE_STEP_SECONDS
from benchmarks.request_cost.lockstep import START_SECONDS, STEP_SECONDS, ClientPoller, Lockstep, wait_for_delivery
from benchmarks.request_cost.table import Cost
from benchmarks.request_cost.tracer import Tracer
from kvbus import Client
from kvbus.node.machine import Node

_VALUE = b"v" * VALUE_BYTES
# Every node has coordinated each key of the plain clients. A key of the Python client has only one coordinator.
_PLAIN_KEYS, _CLIENT_KEYS = ([b"%s-%012d" % (name, number) for number in range(1024)] for name in (b"key", b"own"))
_PLAIN_CLIENTS = {"x1": 1, "x64": 64}
_REQUESTS = {"x1": 100, "x64": 800, "client": 100, "batch": 10, "shared": 12, "10k": 12, "tag": 20, "all": 2}
_BATCH_KEYS, _LARGE_KEYS, _LARGE_BYTES, _TAGS, _TAG_KEYS = 256, 16, 10_000, 16, 100
_KEYS_PER_REQUEST = {
    "batch": _BATCH_KEYS,
    "shared": _BATCH_KEYS,
    "10k": _LARGE_KEYS,
    "tag": _TAG_KEYS,
    "all": _TAGS * _TAG_KEYS,
}
_SENDS_PER_ROUND = 32
"""The limit for plain requests that start together. It results in the batch sizes of a real cluster."""
_LOAD_SECONDS = 0.1
"""The virtual duration of a load, which is the period of the nodes' timers."""
_CASE_PERIOD_SECONDS, _CASE_OFFSET_SECONDS = 1.5, 0.2
"""Every case starts at the same phase of the heartbeats, when no periodic job is due."""
_MERKLE_TREES_BUILT_AT = START_SECONDS + 16


class _LockstepClient(Client):
    def __init__(self, lockstep: Lockstep, addresses: Sequence[str]) -> None:
        self._lockstep = lockstep
        super().__init__(addresses)

    def _open_poller(self) -> Any:
        return ClientPoller(self._lockstep)


class Workload:
    """The plain clients and the Python client. The constructor connects them and writes their keys."""

    def __init__(self, lockstep: Lockstep, addresses: Sequence[str]) -> None:
        # The client also uses the global generator.
        random.seed(1)
        self._lockstep, self._tracer = lockstep, Tracer("client")
        self._client = _LockstepClient(lockstep, addresses)
        self._records = self._client.collection("records/", keyspace="tagged", hash_tag=True)
        self._revisions = [0] * _TAGS
        context = zmq.Context[zmq.Socket[bytes]].instance()
        self._sockets = [context.socket(zmq.DEALER) for _ in range(max(_PLAIN_CLIENTS.values()))]
        for socket, address in zip(self._sockets, cycle(addresses)):
            socket.connect(address)
            wait_for_delivery()
        for socket in self._sockets[: len(addresses)]:
            self._send([socket], [{"op": "mput", "keys": _PLAIN_KEYS, "values": [_VALUE] * len(_PLAIN_KEYS)}], 0.01)
        # The client connects and learns the routes during its first calls.
        for keys in ([b"first"], [b"second"], _CLIENT_KEYS, _CLIENT_KEYS):
            self._client.put_many(dict.fromkeys(keys, _VALUE), raise_on_error=True)
            lockstep.run_until(lockstep.now + _LOAD_SECONDS, IDLE_STEP_SECONDS)
        lockstep.run_until(_MERKLE_TREES_BUILT_AT, IDLE_STEP_SECONDS)

    def measure(self, case: str) -> tuple[Cost, list[str]]:
        """Run a case once to warm up and once to count. Return its cost and its ledger."""
        lockstep, nodes, client = self._lockstep, self._lockstep.tracer, self._tracer
        _, op, load = case.split()
        random.seed(case)
        self._reset_counts(is_enabled=False)
        if load == "tag":
            self._records.put_many((key, {"name": "pump"}) for key in product(range(_TAGS), range(_TAG_KEYS)))
        start = (lockstep.now // _CASE_PERIOD_SECONDS + 1) * _CASE_PERIOD_SECONDS + _CASE_OFFSET_SECONDS
        lockstep.run_until(start, IDLE_STEP_SECONDS)
        self._run(op, load)
        self._reset_counts(is_enabled=True)
        self._run(op, load)
        keys, steps = _REQUESTS[load] * _KEYS_PER_REQUEST.get(load, 1), nodes.calls_of(Node.step.__code__)
        traffic = astuple(lockstep.traffic)
        totals = (*nodes.totals(), steps, lockstep.wake_ups, lockstep.fsyncs, *client.totals(), *traffic)
        return Cost(*(total / keys for total in totals)), client.ledger(keys) + nodes.ledger(keys)

    def _reset_counts(self, *, is_enabled: bool) -> None:
        self._lockstep.wake_ups = self._lockstep.fsyncs = 0
        self._lockstep.traffic.reset()
        for tracer in (self._lockstep.tracer, self._tracer):
            tracer.reset(is_enabled=is_enabled)

    def _run(self, op: str, load: str) -> None:
        count = _REQUESTS[load]
        if load in _PLAIN_CLIENTS:
            value = {"value": _VALUE} if op == "put" else {}
            requests = [{"op": op, "key": key, **value} for key in random.sample(_PLAIN_KEYS, count)]
            self._send(self._sockets[: _PLAIN_CLIENTS[load]], requests, _LOAD_SECONDS / count)
            return
        if load == "10k":
            for number, socket in enumerate(self._sockets[:count]):
                large_keys = _PLAIN_KEYS[number * _LARGE_KEYS : (number + 1) * _LARGE_KEYS]
                large = {"values": [random.randbytes(_LARGE_BYTES) for _ in large_keys]} if op == "put" else {}
                self._send([socket], [{"op": f"m{op}", "keys": large_keys, **large}], _LOAD_SECONDS / count)
            return
        if load == "shared":
            for socket in self._sockets[:count]:
                keys, values = random.sample(_PLAIN_KEYS, _BATCH_KEYS), [_VALUE] * _BATCH_KEYS
                self._send([socket], [{"op": "mput", "keys": keys, "values": values}], _LOAD_SECONDS / count)
            return
        for _ in range(count):
            self._call(op, load)
            self._lockstep.run_until(self._lockstep.now + _LOAD_SECONDS / count)

    def _call(self, op: str, load: str) -> None:
        client, run = self._client, self._tracer.run
        keys, tag = random.sample(_CLIENT_KEYS, _BATCH_KEYS if load == "batch" else 1), random.randrange(_TAGS)
        match op, load:
            case "put", "client":
                run(client.put, keys[0], _VALUE)
            case "get", "client":
                run(client.get, keys[0])
            case "put", "batch":
                run(client.put_many, dict.fromkeys(keys, _VALUE), raise_on_error=True)
            case "get", "batch":
                run(client.get_many, keys, raise_on_error=True)
            case "list", _:
                items = run(list[object], run(self._records.items, (tag,) if load == "tag" else ()))
                assert len(items) == _KEYS_PER_REQUEST[load]
            case _:
                assert op == "txn"
                put = {b"{%d}a" % tag: _VALUE, b"{%d}b" % tag: _VALUE}
                expect = dict.fromkeys(put, self._revisions[tag])
                self._revisions[tag] = run(client.txn, expect=expect, put=put, keyspace="tagged").rev or 0

    def _send(self, sockets: Sequence[zmq.Socket[bytes]], requests: list[dict[str, Any]], seconds_each: float) -> None:
        """Send each request on an idle socket. Each reply advances the clock by ``seconds_each``."""
        lockstep, idle, busy = self._lockstep, list(sockets), list[zmq.Socket[bytes]]()
        while requests or busy:
            for _ in range(min(len(idle), len(requests), _SENDS_PER_ROUND)):
                busy.append(idle.pop(0))
                busy[-1].send(cbor2.dumps({"id": 1 << 16, **requests.pop()}))
            wait_for_delivery()
            had_work = lockstep.run_round()
            answered = [socket for socket in busy if socket.poll(0)]
            for socket in answered:
                reply = cbor2.loads(socket.recv())
                if not reply["ok"] or reply.get("errors") or reply.get("degraded"):
                    raise BenchmarkError(f"a request failed: {reply}")
                busy.remove(socket)
                idle.append(socket)
            end = lockstep.now + (len(answered) * seconds_each if had_work else STEP_SECONDS)
            if busy:
                lockstep.now = end
            else:
                lockstep.run_until(end)
