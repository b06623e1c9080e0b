"""The records of the benchmark, and the calls that query and write them in each store."""

import random
from collections.abc import Callable, Iterator
from heapq import nlargest
from importlib import import_module
from itertools import batched, count
from typing import Any

from benchmarks.everyday.calls import expect
from kvbus import Client, Collection

TENANT_RECORDS, PAGE_RECORDS, BATCH_RECORDS = 2000, 50, 1000
PAGE, LARGE_PAGE, LISTING = "page of 50 of 2,000", "page of 50 of 20,000", "page of 50 by listing 2,000"
COUNT, LOOKUP = "count 500", "look up one across tags"
PUT, INDEXED_PUT = "put", "put, one index"
BULK_PUT, INDEXED_BULK_PUT = "replace 1,000", "replace 1,000, one index"
INSERT, INDEXED_INSERT = "insert 1,000", "insert 1,000, one index"
SETTINGS = """
[keyspaces]
default = { mode = "cp", placement = "tags" }
plain = { mode = "cp", placement = "tags" }
"""
_STATES = ("open", "waiting", "solved", "closed")
_TEXT = "x" * 230
"""This makes the JSON of a record about 300 bytes long."""

type Calls = dict[str, Callable[[], object]]
type Record = tuple[tuple[str, int], dict[str, object]]


class Tickets:
    """The records of some tenants. A quarter of them are open, and each write changes an indexed field."""

    def __init__(self, tenants: int, tenant_records: int = TENANT_RECORDS) -> None:
        self._tenants = [f"t{number}" for number in range(tenants)]
        self._keys = [(tenant, number) for number in range(tenant_records) for tenant in self._tenants]
        self._times = count()

    def tenant(self) -> str:
        return random.choice(self._tenants)

    def email(self) -> str:
        return _email(random.choice(self._keys))

    def batches(self) -> Iterator[list[Record]]:
        return ([*map(self._record, keys)] for keys in batched(self._keys, BATCH_RECORDS, strict=False))

    def changes(self, number: int) -> list[Record]:
        return [*map(self._record, random.sample(self._keys, number))]

    def additions(self) -> list[Record]:
        return [self._record((f"new-{self.tenant()}", next(self._times))) for _ in range(BATCH_RECORDS)]

    def _record(self, key: tuple[str, int]) -> Record:
        status = _STATES[key[1] % len(_STATES)]
        return key, {"status": status, "updated": next(self._times), "email": _email(key), "text": _TEXT}


def _email(key: tuple[str, int]) -> str:
    return f"{key[1]}@{key[0]}.example"


def kvbus_calls(client: Client, tenants: int) -> Calls:
    """Write the records and build the indexes."""
    usual, large = Tickets(tenants), Tickets(tenants, 10 * TENANT_RECORDS)

    def filled(prefix: str, tickets: Tickets, keyspace: str = "default") -> Collection[Any]:
        collection = client.collection(prefix, keyspace=keyspace, hash_tag=True)
        for batch in tickets.batches():
            collection.put_many(batch)
        return collection

    read, read_large = filled("read/", usual), filled("large/", large)
    indexed, plain = filled("written/", usual), filled("written/", usual, "plain")
    indexes = [each.index("text:status", "number:updated") for each in (read, read_large, indexed)]
    by_email = read.index("text:email", across_tags=True)
    for index in (*indexes, by_email):
        index.create()

    def page(at: int) -> None:
        expect(indexes[at].page((usual.tenant(), "open"), reverse=True, limit=PAGE_RECORDS).items, PAGE_RECORDS)

    def listing() -> None:
        matches = (value for _, value in read.items((usual.tenant(),)) if value["status"] == "open")
        expect(nlargest(PAGE_RECORDS, matches, key=lambda value: value["updated"]), PAGE_RECORDS)

    return {
        PAGE: lambda: page(0),
        LARGE_PAGE: lambda: page(1),
        LISTING: listing,
        COUNT: lambda: expect(range(indexes[0].count((usual.tenant(), "open"))), TENANT_RECORDS // len(_STATES)),
        LOOKUP: lambda: expect(by_email.page((usual.email(),)).items, 1),
        PUT: lambda: plain.put(*usual.changes(1)[0]),
        INDEXED_PUT: lambda: indexed.put(*usual.changes(1)[0]),
        BULK_PUT: lambda: plain.put_many(usual.changes(BATCH_RECORDS)),
        INDEXED_BULK_PUT: lambda: indexed.put_many(usual.changes(BATCH_RECORDS)),
        INSERT: lambda: plain.put_many(usual.additions()),
        INDEXED_INSERT: lambda: indexed.put_many(usual.additions()),
    }


def mongodb_calls(database: Any, tenants: int) -> tuple[Calls, Calls]:
    """Write the same records and indexes. Return all calls with the default reads, and the linearizable reads."""
    read_concern = import_module("pymongo.read_concern").ReadConcern
    usual, large = Tickets(tenants), Tickets(tenants, 10 * TENANT_RECORDS)
    for name, tickets in (("read", usual), ("large", large), ("indexed", usual), ("plain", usual)):
        for batch in tickets.batches():
            _insert(database[name], batch)
        if name != "plain":
            database[name].create_index(["tenant", "status", "updated"])
    database.read.create_index("email")

    def reads(level: str) -> Calls:
        read, read_large = (
            database.get_collection(name, read_concern=read_concern(level)) for name in ("read", "large")
        )

        def is_open() -> dict[str, str]:
            return {"tenant": usual.tenant(), "status": "open"}

        def page(collection: Any) -> None:
            expect(collection.find(is_open()).sort("updated", -1).limit(PAGE_RECORDS).to_list(), PAGE_RECORDS)

        return {
            PAGE: lambda: page(read),
            LARGE_PAGE: lambda: page(read_large),
            COUNT: lambda: expect(range(read.count_documents(is_open())), TENANT_RECORDS // len(_STATES)),
            LOOKUP: lambda: expect(read.find({"email": usual.email()}).to_list(), 1),
        }

    # A bulk replacement is left out, because MongoDB has needed several seconds for each one.
    writes: Calls = {
        PUT: lambda: database.plain.replace_one(*_replacement(*usual.changes(1))),
        INDEXED_PUT: lambda: database.indexed.replace_one(*_replacement(*usual.changes(1))),
        INSERT: lambda: _insert(database.plain, usual.additions()),
        INDEXED_INSERT: lambda: _insert(database.indexed, usual.additions()),
    }
    return reads("local") | writes, reads("linearizable")


def _insert(collection: Any, records: list[Record]) -> None:
    collection.insert_many(where | document for where, document in map(_replacement, records))


def _replacement(record: Record) -> tuple[dict[str, object], dict[str, object]]:
    (tenant, number), value = record
    return {"_id": f"{tenant}/{number:05}"}, {"tenant": tenant, **value}
