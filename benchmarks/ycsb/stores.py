"""The stores that YCSB compares. Each has three members on loopback, and is used through its own Python client."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import HOST, Children, module, run
from benchmarks.systems.redis import start_servers
from benchmarks.ycsb.workload import RECORDS, Calls, Record, modified
from kvbus import AsyncClient, Client
from tests.live.local_cluster import LocalCluster
from tests.live.ports import free_base_port

_MEMBERS = 3
_PREFIX = "users/"
_START_SECONDS = 60


def _missing(program: str, package: str, library: str) -> str | None:
    remedies = [] if shutil.which(program) else [f"put {program} on the path (conda-forge has it in {package})"]
    remedies += [] if find_spec(library) else [f"pip install {library}"]
    return " and ".join(remedies) or None


def _found(record: Any) -> Any:
    if record is None:
        raise BenchmarkError("a key is missing")
    return record


class Kvbus:
    """kvbus in one mode, with its defaults. Of concurrent versions, the application takes the first."""

    def __init__(self, children: Children, mode: str) -> None:
        self.name, self._mode, self._children = f"kvbus {mode.upper()}", mode, children
        self._cluster = LocalCluster(children.folder / mode, lambda words: run(module("kvbus", *words), _START_SECONDS))

    def missing(self) -> str | None:
        return None

    def start(self, keys: list[str]) -> Calls[object]:
        self._children.cleanup.callback(self._cluster.down)
        self._cluster.up(_MEMBERS, mode=self._mode)
        client = self._children.cleanup.enter_context(Client(self._cluster.addresses))
        values = dict.fromkeys((_PREFIX + key for key in keys), json.dumps(RECORDS[0]))
        client.put_many(values, raise_on_error=True, deadline_ms=_START_SECONDS * 1000)
        users = client.collection(_PREFIX, merge=_first)
        return Calls(lambda key: _found(users.get(key)), users.put, lambda key: users.modify(key, _modified))

    @asynccontextmanager
    async def async_calls(self) -> AsyncGenerator[Calls[Awaitable[object]]]:
        async with AsyncClient(self._cluster.addresses) as client:
            users = client.collection(_PREFIX, merge=_first)

            async def read(key: str) -> object:
                return _found(await users.get(key))

            yield Calls(read, users.put, lambda key: users.modify(key, _modified))


def _first(records: Sequence[Any]) -> Any:
    return records[0]


def _modified(record: Any) -> Any:
    return modified(_found(record))


class MongoDb:
    """A replica set. A write waits until a majority has fsynced it, and the primary serves majority reads."""

    name = "MongoDB"

    def __init__(self, children: Children) -> None:
        self._children, self._url = children, ""

    def missing(self) -> str | None:
        return _missing("mongod", "mongodb", "pymongo")

    def start(self, keys: list[str]) -> Calls[object]:
        first, connect = free_base_port(1), import_module("pymongo").MongoClient
        hosts = [self._start_member(port) for port in range(first, first + _MEMBERS)]
        with connect(hosts[0], directConnection=True) as client:
            members = [{"_id": number, "host": host} for number, host in enumerate(hosts)]
            client.admin.command("replSetInitiate", {"_id": "ycsb", "members": members})
        self._url = f"mongodb://{','.join(hosts)}/?replicaSet=ycsb&w=majority&journal=true&readConcernLevel=majority"
        client = connect(self._url, serverSelectionTimeoutMS=_START_SECONDS * 1000)
        self._children.cleanup.callback(client.close)
        users = client.ycsb.users
        users.insert_many([{"_id": key, **RECORDS[0]} for key in keys])

        def read(key: str) -> Any:
            return _found(users.find_one({"_id": key}))

        def modify(key: str) -> None:
            while not self._swap(users, read(key)).matched_count:
                pass

        return Calls(read, partial(self._update, users), modify)

    @asynccontextmanager
    async def async_calls(self) -> AsyncGenerator[Calls[Awaitable[object]]]:
        async with import_module("pymongo").AsyncMongoClient(self._url) as client:
            users = client.ycsb.users

            async def read(key: str) -> Any:
                return _found(await users.find_one({"_id": key}))

            async def modify(key: str) -> None:
                while not (await self._swap(users, await read(key))).matched_count:
                    pass

            yield Calls(read, partial(self._update, users), modify)

    def _start_member(self, port: int) -> str:
        name = f"mongod-{port}"
        (data := self._children.folder / f"{name}.data").mkdir()
        command = [
            "mongod", "--replSet", "ycsb", "--bind_ip", HOST, "--nounixsocket", "--port", str(port),
            "--dbpath", str(data), "--wiredTigerCacheSizeGB", "0.25",
        ]  # fmt: skip
        self._children.wait_for_port(name, self._children.spawn(name, command), port, _START_SECONDS)
        return f"{HOST}:{port}"

    @staticmethod
    def _update(users: Any, key: str, record: Record) -> Any:
        return users.replace_one({"_id": key}, record, upsert=True)

    @staticmethod
    def _swap(users: Any, old: Record) -> Any:
        return users.replace_one({"_id": old["_id"], "n": old["n"]}, modified(old))


class Valkey:
    """A primary with two replicas, which gives weaker guarantees than the other stores.

    A write waits until the primary has fsynced it and a replica has received it. Waiting for the replica's fsync with
    ``WAITAOF`` would take a lone caller half a second.
    """

    name = "Valkey"

    def __init__(self, children: Children) -> None:
        self._children, self._port = children, 0

    def missing(self) -> str | None:
        return _missing("valkey-server", "valkey-server", "redis")

    def start(self, keys: list[str]) -> Calls[object]:
        self._port, _ = start_servers(self._children, "valkey-server")
        client = self._children.cleanup.enter_context(import_module("redis").Redis(host=HOST, port=self._port))
        client.mset(dict.fromkeys(keys, json.dumps(RECORDS[0])))

        def modify(key: str) -> None:
            while not self._swap(client, key, client.get(key))[0]:
                pass

        return Calls(lambda key: json.loads(_found(client.get(key))), partial(self._set, client), modify)

    @asynccontextmanager
    async def async_calls(self) -> AsyncGenerator[Calls[Awaitable[object]]]:
        async with import_module("redis.asyncio").Redis(host=HOST, port=self._port) as client:

            async def read(key: str) -> object:
                return json.loads(_found(await client.get(key)))

            async def modify(key: str) -> None:
                while not (await self._swap(client, key, await client.get(key)))[0]:
                    pass

            yield Calls(read, partial(self._set, client), modify)

    @staticmethod
    def _set(client: Any, key: str, record: Record, *condition: object) -> Any:
        pipeline = client.pipeline(transaction=False)
        pipeline.execute_command("SET", key, json.dumps(record), *condition)
        return pipeline.execute_command("WAIT", 1, 0).execute()

    def _swap(self, client: Any, key: str, old: bytes | None) -> Any:
        return self._set(client, key, modified(json.loads(_found(old))), "IFEQ", old)
