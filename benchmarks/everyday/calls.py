"""The process that makes the calls. It imports only kvbus's public interface, so that any installation can run it.

Its argument holds the options as JSON. It answers each JSON line with one line.
"""

import asyncio
import json
import os
import random
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sized
from contextlib import ExitStack, suppress
from functools import cached_property
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, cast

import redis

from kvbus import AsyncClient, Client, Collection

TENANT_KEYS = 100
STALE = "stale: "
"""The prefix of the reads that ask no other member in a CP keyspace or a replica set."""
_INCREMENT_SCRIPT = "return redis.call('INCR', KEYS[1])"
_HOST = "127.0.0.1"
_DEADLINE_MS = 60_000
_START_SECONDS = 60


class Data:
    """The tenants, their keys, and the value that each key has."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.tenants = [f"t{number:03}" for number in range(options["keys"] // TENANT_KEYS)]
        self.keys = [(tenant, number) for number in range(TENANT_KEYS) for tenant in self.tenants]
        self.value = {"name": "pump".ljust(options["value_bytes"] - 38, "p"), "tags": ["a", "b"], "level": 3}


class Calls:
    """The clients and the data of the cases. Each is set up at its first use."""

    def __init__(self, cleanup: ExitStack, options: dict[str, Any]) -> None:
        self._cleanup, self._options = cleanup, options
        self._data = Data(options)
        self._client = cleanup.enter_context(Client(options["addresses"], deadline_ms=_DEADLINE_MS))
        self._runner = cleanup.enter_context(asyncio.Runner())
        self._gateway_id: int | None = None

    def cases(self) -> dict[str, Callable[[], object]]:
        client, run, total = self._client, self._runner.run, len(self._data.keys)
        cases: dict[str, Callable[[], object]] = {
            **self._reads(),
            "get one value by subscript": lambda: self._tagged[self._key()],
            "put 1,000 values and clear them": self._put_and_clear,
            "start a watch without initial values": self._start_watch,
            "open a mirror": self._open_mirror,
            "asyncio: list one tenant": lambda: expect(run(self._list(self._tenant())), TENANT_KEYS),
            "asyncio: list all values": lambda: expect(run(self._list(())), total),
            "command: scan": lambda: self._export("scan"),
            "command: scan --values": lambda: self._export("scan", "--values"),
            "command: dump": lambda: self._export("dump"),
            "Redis: GET": lambda: self._redis.get(self._name()),
            "Redis: SET": lambda: self._redis.set(
                self._name(), json.dumps(self._data.value), px=self._options["ttl_ms"]
            ),
            "Redis: MGET of 100": lambda: self._redis.mget([self._name() for _ in range(100)]),
            "Redis: 100 pipelined GET commands": self._get_pipelined,
            "Redis: SCAN of one tenant": lambda: cast("Any", self._redis).scan(0, f"{self._tenant()[0]}/*", 1000),
            "HTTP: get": lambda: self._fetch(f"/d/%7B{self._tenant()[0]}%7D%23%25d{7:020}%23"),
            "HTTP: list one tenant": lambda: self._fetch(f"?with_values=true&prefix=d/%7B{self._tenant()[0]}%7D"),
        }
        if self._options["mode"] == "cp":
            cases |= {STALE + name: call for name, call in self._reads(stale=True).items()}
            cases["increment"] = lambda: client.incr("n")
            cases["transaction on two keys"] = lambda: client.transact(_transfer, keyspace="tagged")
            cases["Redis: INCR"] = lambda: self._redis.incr("n")
            cases["Redis: HINCRBY in 100 fields"] = lambda: self._redis.hincrby(self._hash, "f7")
            cases["Redis: script with one INCR"] = lambda: self._redis.eval(_INCREMENT_SCRIPT, 1, "n")
        return cases

    def _reads(self, **options: Any) -> dict[str, Callable[[], object]]:
        keys, tenant = self._data.keys, self._tenant
        return {
            "list one tenant, with hash tags": lambda: expect([*self._tagged.items(tenant(), **options)], TENANT_KEYS),
            "list one tenant, default placement": lambda: expect(
                [*self._plain.items(tenant(), **options)], TENANT_KEYS
            ),
            "list the last ten of one tenant": lambda: [
                *self._tagged.items(tenant(), reverse=True, limit=10, **options)
            ],
            "list all values": lambda: expect([*self._tagged.items(**options)], len(keys)),
            "count one tenant": lambda: expect(range(self._tagged.count(tenant(), **options)), TENANT_KEYS),
            "count all keys": lambda: expect(range(self._tagged.count(**options)), len(keys)),
            "get one value": lambda: self._tagged.get(self._key(), **options),
            "get 100 values": lambda: self._tagged.get_many(random.sample(keys, 100), **options),
        }

    def cpu_seconds(self) -> float:
        """Return the CPU time of this process, its commands and its gateway."""
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        threads = Path(f"/proc/{self._gateway_id}/task").glob("*/schedstat")
        gateway_ns = sum(int(thread.read_text().split()[0]) for thread in threads)
        return time.process_time() + commands.ru_utime + commands.ru_stime + gateway_ns / 1e9

    def _tenant(self) -> tuple[str]:
        return (random.choice(self._data.tenants),)

    def _key(self) -> tuple[str, int]:
        return random.choice(self._data.keys)

    def _name(self) -> str:
        return "{}/{}".format(*self._key())

    @cached_property
    def _tagged(self) -> Collection[Any]:
        return self._filled(self._client.collection("d/", keyspace="tagged", hash_tag=True))

    @cached_property
    def _plain(self) -> Collection[Any]:
        return self._filled(self._client.collection("d/"))

    def _filled(self, collection: Collection[Any]) -> Collection[Any]:
        keys, value = self._data.keys, self._data.value
        for at in range(0, len(keys), 1000):
            collection.put_many(dict.fromkeys(keys[at : at + 1000], value), ttl_ms=self._options["ttl_ms"])
        return collection

    def _put_and_clear(self) -> None:
        fresh, parts = self._client.collection("n/", keyspace="tagged", hash_tag=True), (os.urandom(4).hex(),)
        fresh.put_many(((*parts, number), self._data.value) for number in range(1000))
        expect(range(fresh.clear(parts)), 1000)

    def _start_watch(self) -> None:
        with self._tagged.watch(initial=False):
            pass

    def _open_mirror(self) -> None:
        with self._tagged.mirror() as mirror:
            expect(mirror, len(self._data.keys))

    @cached_property
    def _async_client(self) -> AsyncClient:
        _ = self._tagged
        client = AsyncClient(self._options["addresses"], deadline_ms=_DEADLINE_MS)
        self._cleanup.callback(lambda: self._runner.run(client.close()))
        return client

    async def _list(self, parts: tuple[str, ...]) -> list[Any]:
        return [
            item async for item in self._async_client.collection("d/", keyspace="tagged", hash_tag=True).items(parts)
        ]

    def _command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "kvbus", *arguments, "--dir", self._options["folder"]]

    def _export(self, *arguments: str) -> None:
        _ = self._tagged
        subprocess.run(self._command(*arguments, "--ks", "tagged"), stdout=subprocess.DEVNULL, check=True)

    @cached_property
    def _gateway(self) -> tuple[redis.Redis, HTTPConnection]:
        port = self._options["port"]
        listen = ("--redis", f"{_HOST}:{port}", "--http", f"{_HOST}:{port + 1}")
        command = self._command("gateway", *listen, "--db", "0=redis")
        process = self._cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        self._cleanup.callback(process.terminate)
        self._gateway_id, deadline = process.pid, time.monotonic() + _START_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with suppress(ConnectionError):
                (connection := HTTPConnection(_HOST, port + 1)).connect()
                return redis.Redis(_HOST, port), connection
            time.sleep(0.1)
        raise RuntimeError("the gateway has not started")

    @cached_property
    def _redis(self) -> redis.Redis:
        gateway, value = self._gateway[0], json.dumps(self._data.value)
        items = {f"{tenant}/{number}": value for tenant, number in self._data.keys}
        self._client.put_many(items, keyspace="redis", ttl_ms=self._options["ttl_ms"], raise_on_error=True)
        return gateway

    @cached_property
    def _hash(self) -> str:
        self._client.set_fields("h", {f"f{number}": "0" for number in range(100)}, keyspace="redis")
        return "h"

    def _get_pipelined(self) -> None:
        pipeline = cast("Any", self._redis).pipeline(transaction=False)
        for _ in range(100):
            pipeline.get(self._name())
        assert None not in pipeline.execute()

    def _fetch(self, path: str) -> None:
        _, connection = self._tagged, self._gateway[1]
        connection.request("GET", f"/v1/kv/tagged{path}")
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, body


def expect(results: Sized, count: int) -> None:
    assert len(results) == count, f"found {len(results)} of {count} keys"


def _transfer(transaction: Any) -> None:
    for key, amount in (("{b}1", 1), ("{b}2", -1)):
        transaction.put(key, str(int(transaction.get(key) or 0) + amount))


def serve(cases: dict[str, Callable[[], object]], cpu_seconds: Callable[[], float]) -> None:
    """Answer an empty request with the names of the cases, and any other with the measurement of one case."""
    for request in map(json.loads, sys.stdin):
        if not request:
            print(json.dumps({"cases": [*cases]}), flush=True)
            continue
        call, count, cpu_before, started_at = cases[request["case"]], 0, cpu_seconds(), time.perf_counter()
        while (seconds := time.perf_counter() - started_at) < request["seconds"] or not count:
            call()
            count += 1
        print(json.dumps({"calls": count, "seconds": seconds, "cpu": cpu_seconds() - cpu_before}), flush=True)


def main() -> None:
    with ExitStack() as cleanup:
        calls = Calls(cleanup, json.loads(sys.argv[1]))
        serve(calls.cases(), calls.cpu_seconds)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
