"""The stores that YCSB compares. Each has three members on loopback, and is used through its own Python client."""

import json
import shutil
from collections.abc import AsyncGenerator, Awaitable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import HOST, Children, module, run
from benchmarks.systems.mongodb import start_replica_set
from benchmarks.systems.redis import start_servers
from benchmarks.ycsb.workload import RECORDS, Calls, Record, modified
from kvbus import AsyncClient, Client
from kvbus.local.config_files import KEYS as KEYS_FOLDER
from kvbus.security.key_files import FIRST_CLIENT
from tests.live.local_cluster import LocalCluster

_MEMBERS = 3
_PREFIX = "users/"
_START_SECONDS = 60
_AP_KEYSPACES = "[keyspaces.default]\n[keyspaces.fast-reads]\nr = 1\nw = 3\n"


def _missing(program: str, package: str, library: str) -> str | None:
    remedies = [
        f"put {name} on the path (conda-forge has it in {source})"
        for name, source in ((program, package), ("openssl", "openssl"))
        if not shutil.which(name)
    ]
    remedies += [] if find_spec(library) else [f"pip install {library}"]
    return " and ".join(remedies) or None


def _create_certificate(pem: Path) -> Path:
    """Write a self-signed certificate and its key to ``pem``, for the members and the clients of one store."""
    command = [
        "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
        "-subj", f"/O=ycsb/CN={HOST}", "-addext", f"subjectAltName=IP:{HOST}", "-keyout", str(pem), "-out", str(pem),
    ]  # fmt: skip
    run(command, _START_SECONDS)
    return pem


def _found(record: Any) -> Any:
    if record is None:
        raise BenchmarkError("a key is missing")
    return record


@dataclass(frozen=True, slots=True)
class Kvbus:
    """A keyspace of a secured cluster. Of concurrent versions, the application takes the first."""

    name: str
    addresses: list[str]
    credentials: Path
    keyspace: str

    def fill(self, keys: list[str]) -> None:
        with Client(self.addresses, key=self.credentials, keyspace=self.keyspace) as client:
            values = dict.fromkeys((_PREFIX + key for key in keys), json.dumps(RECORDS[0]))
            client.put_many(values, raise_on_error=True, deadline_ms=_START_SECONDS * 1000)

    @contextmanager
    def connect(self, callers: int) -> Generator[Calls[object]]:
        with Client(self.addresses, key=self.credentials, keyspace=self.keyspace) as client:
            client.ping()
            users = client.collection(_PREFIX, merge=_first)
            yield Calls(lambda key: _found(users.get(key)), users.put, lambda key: users.modify(key, _modified))

    @asynccontextmanager
    async def connect_async(self, callers: int) -> AsyncGenerator[Calls[Awaitable[object]]]:
        async with AsyncClient(self.addresses, key=self.credentials, keyspace=self.keyspace) as client:
            await client.ping()
            users = client.collection(_PREFIX, merge=_first)

            async def read(key: str) -> object:
                return _found(await users.get(key))

            yield Calls(read, users.put, lambda key: users.modify(key, _modified))


def start_kvbus(children: Children, keys: list[str]) -> list[Kvbus]:
    """Start one cluster for each mode. Return the default AP keyspace, the one for fast reads, and the CP keyspace."""
    ap, cp = _start_cluster(children, "ap", _AP_KEYSPACES), _start_cluster(children, "cp", "")
    keyspaces = [
        Kvbus("kvbus AP", *ap, "default"),
        Kvbus("kvbus R1", *ap, "fast-reads"),
        Kvbus("kvbus CP", *cp, "default"),
    ]
    for keyspace in keyspaces:
        keyspace.fill(keys)
    return keyspaces


def _start_cluster(children: Children, mode: str, settings: str) -> tuple[list[str], Path]:
    """Start a secured cluster, and return its addresses and a client's credentials."""
    cluster = LocalCluster(children.folder / mode, lambda words: run(module("kvbus", *words), _START_SECONDS))
    children.cleanup.callback(cluster.down)
    cluster.up(_MEMBERS, settings, mode=mode, secure=True)
    return cluster.addresses, cluster.folder / KEYS_FOLDER / f"{FIRST_CLIENT}.key"


def _first(records: Sequence[Any]) -> Any:
    return records[0]


def _modified(record: Any) -> Any:
    return modified(_found(record))


class MongoDb:
    """A replica set. A write waits until a majority has fsynced it, and the primary serves majority reads."""

    name = "MongoDB"

    def __init__(self, url: str) -> None:
        self._url = url

    @staticmethod
    def missing() -> str | None:
        """Return a message that names the missing software and how to install it, or None."""
        return _missing("mongod", "mongodb", "pymongo")

    @classmethod
    def start(cls, children: Children, keys: list[str]) -> MongoDb:
        """Start the members, and write each key once."""
        url, _ = start_replica_set(children, _create_certificate(children.folder / "mongodb.pem"))
        with import_module("pymongo").MongoClient(url) as client:
            client.ycsb.users.insert_many([{"_id": key, **RECORDS[0]} for key in keys])
            client.ycsb.pool.insert_many([{"_id": number} for number in range(3)])
        return cls(url)

    @contextmanager
    def connect(self, callers: int) -> Generator[Calls[object]]:
        with import_module("pymongo").MongoClient(self._url) as client:
            cursors = self._exhaust_cursors(client, callers)
            for cursor in cursors:
                next(cursor)
            for cursor in cursors:
                cursor.to_list()
            users = client.ycsb.users

            def read(key: str) -> Any:
                return _found(users.find_one({"_id": key}))

            def modify(key: str) -> None:
                while not self._swap(users, read(key)).matched_count:
                    pass

            yield Calls(read, partial(self._update, users), modify)

    @asynccontextmanager
    async def connect_async(self, callers: int) -> AsyncGenerator[Calls[Awaitable[object]]]:
        async with import_module("pymongo").AsyncMongoClient(self._url) as client:
            cursors = self._exhaust_cursors(client, callers)
            for cursor in cursors:
                await anext(cursor)
            for cursor in cursors:
                await cursor.to_list()
            users = client.ycsb.users

            async def read(key: str) -> Any:
                return _found(await users.find_one({"_id": key}))

            async def modify(key: str) -> None:
                while not (await self._swap(users, await read(key))).matched_count:
                    pass

            yield Calls(read, partial(self._update, users), modify)

    @staticmethod
    def _exhaust_cursors(client: Any, count: int) -> list[Any]:
        """Return cursors that fill the pool, because each holds a connection from its first document to its last.

        Concurrent calls would not fill it: pymongo opens only two connections at a time, and reuses the others.
        """
        exhaust = import_module("pymongo").CursorType.EXHAUST
        return [client.ycsb.pool.find(cursor_type=exhaust, batch_size=2) for _ in range(count)]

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

    def __init__(self, port: int, pem: Path) -> None:
        self._options = {"host": HOST, "port": port, "ssl": True, "ssl_ca_certs": str(pem), "ssl_certfile": str(pem)}

    @staticmethod
    def missing() -> str | None:
        """Return a message that names the missing software and how to install it, or None."""
        return _missing("valkey-server", "valkey-server", "redis")

    @classmethod
    def start(cls, children: Children, keys: list[str]) -> Valkey:
        """Start the members, and write each key once."""
        pem = _create_certificate(children.folder / "valkey.pem")
        port, _ = start_servers(children, "valkey-server", pem)
        store = cls(port, pem)
        with import_module("redis").Redis(**store._options) as client:
            client.mset(dict.fromkeys(keys, json.dumps(RECORDS[0])))
        return store

    @contextmanager
    def connect(self, callers: int) -> Generator[Calls[object]]:
        with import_module("redis").Redis(**self._options) as client:
            pool = client.connection_pool
            for connection in [pool.get_connection() for _ in range(callers)]:
                pool.release(connection)

            def modify(key: str) -> None:
                while not self._swap(client, key, client.get(key))[0]:
                    pass

            yield Calls(lambda key: json.loads(_found(client.get(key))), partial(self._set, client), modify)

    @asynccontextmanager
    async def connect_async(self, callers: int) -> AsyncGenerator[Calls[Awaitable[object]]]:
        async with import_module("redis.asyncio").Redis(**self._options) as client:
            pool = client.connection_pool
            for connection in [await pool.get_connection() for _ in range(callers)]:
                await pool.release(connection)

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


PEERS = (MongoDb, Valkey)
