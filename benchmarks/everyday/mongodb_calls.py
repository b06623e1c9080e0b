"""The process that makes the blocking client's calls on MongoDB instead, with the same keys and values.

Its argument and its lines are those of ``calls.py``. Each document's ``_id`` is its key, so ranges use that index.
"""

import json
import os
import random
import sys
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

from benchmarks.everyday.calls import STALE, TENANT_KEYS, Data, expect, serve


class Calls:
    """The client and the documents of the cases."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._data, self._is_cp = Data(options), options["mode"] == "cp"
        self._client = import_module("pymongo").MongoClient(options["url"])
        self._values, self._fresh, self._numbers = (self._client.everyday[name] for name in ("d", "n", "c"))
        self._values.insert_many({"_id": _id_of(*key), **self._data.value} for key in self._data.keys)
        self._numbers.insert_many({"_id": key, "n": 0} for key in ("n", "b1", "b2"))

    def cases(self) -> dict[str, Callable[[], object]]:
        concern = import_module("pymongo.read_concern").ReadConcern("linearizable")
        # An AP keyspace is not linearizable either.
        reads = self._reads(self._values.with_options(read_concern=concern) if self._is_cp else self._values)
        return {
            **reads,
            **{STALE + name: call for name, call in self._reads(self._values).items()},
            "get one value by subscript": reads["get one value"],
            "put 1,000 values and clear them": self._put_and_clear,
            "increment": lambda: self._numbers.find_one_and_update({"_id": "n"}, {"$inc": {"n": 1}}),
            "transaction on two keys": self._transact,
        }

    def _reads(self, values: Any) -> dict[str, Callable[[], object]]:
        keys = self._data.keys

        def list_tenant() -> None:
            expect(values.find(self._tenant()).to_list(), TENANT_KEYS)

        def get_many() -> None:
            ids = [_id_of(*key) for key in random.sample(keys, 100)]
            expect(values.find({"_id": {"$in": ids}}).to_list(), 100)

        return {
            "list one tenant, with hash tags": list_tenant,
            "list one tenant, default placement": list_tenant,
            "list the last ten of one tenant": lambda: values.find(self._tenant()).sort("_id", -1).limit(10).to_list(),
            "list all values": lambda: expect(values.find().to_list(), len(keys)),
            "count one tenant": lambda: expect(range(values.count_documents(self._tenant())), TENANT_KEYS),
            "count all keys": lambda: expect(range(values.count_documents({})), len(keys)),
            "get one value": lambda: values.find_one({"_id": _id_of(*random.choice(keys))})["level"],
            "get 100 values": get_many,
        }

    def _tenant(self) -> dict[str, object]:
        return _range_of(random.choice(self._data.tenants))

    def _put_and_clear(self) -> None:
        tenant = os.urandom(4).hex()
        self._fresh.insert_many({"_id": _id_of(tenant, number), **self._data.value} for number in range(1000))
        expect(range(self._fresh.delete_many(_range_of(tenant)).deleted_count), 1000)

    def _transact(self) -> None:
        with self._client.start_session() as session:
            session.with_transaction(self._transfer)

    def _transfer(self, session: object) -> None:
        for key, amount in (("b1", 1), ("b2", -1)):
            balance = self._numbers.find_one({"_id": key}, session=session)["n"]
            self._numbers.replace_one({"_id": key}, {"n": balance + amount}, session=session)


def _id_of(tenant: str, number: int) -> str:
    return f"{tenant}/{number:04}"


def _range_of(tenant: str) -> dict[str, object]:
    # "0" is the character that follows "/".
    return {"_id": {"$gte": f"{tenant}/", "$lt": f"{tenant}0"}}


if __name__ == "__main__":
    serve(Calls(json.loads(sys.argv[1])).cases(), time.process_time)
