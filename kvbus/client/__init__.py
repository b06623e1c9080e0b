"""The client library: a blocking client and an asyncio client that share one pure state machine.

Names are imported on first use, so that the blocking client does not have to import asyncio::

    from kvbus.client import Client

    with Client.from_url("kvbus://127.0.0.1:7400/default") as client:
        client.put(b"greeting", b"hello")
        assert client.get(b"greeting").value == b"hello"
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvbus.client.aio.client import AsyncClient
    from kvbus.client.aio.lock import AsyncLock
    from kvbus.client.aio.transaction import AsyncTransaction
    from kvbus.client.api.feed import ChangeBatch
    from kvbus.client.api.lease import lock_value
    from kvbus.client.collection.keys import Key
    from kvbus.client.collection.view import Entry, Item, ItemChange, Page
    from kvbus.client.failures import InvalidValue, LeaseLost, LockLost, LockTimeout, Siblings, Unreachable
    from kvbus.client.jobs.results import QueueStats
    from kvbus.client.layers.collection import AsyncCollection
    from kvbus.client.layers.index import AsyncIndex
    from kvbus.client.layers.job import AsyncFailedJob, AsyncJob
    from kvbus.client.layers.mirror import AsyncMirror
    from kvbus.client.layers.queue import AsyncQueue
    from kvbus.client.replies import GetReply, PutReply, ScanEntry, TxnConflict, TxnReply, UpdateReply
    from kvbus.client.sync.client import Client
    from kvbus.client.sync.collection import Collection
    from kvbus.client.sync.index import Index
    from kvbus.client.sync.job import FailedJob, Job
    from kvbus.client.sync.lock import Lock
    from kvbus.client.sync.mirror import Mirror
    from kvbus.client.sync.queue import Queue
    from kvbus.client.sync.transaction import Transaction
    from kvbus.core.typed.values import TypedValue

__all__ = [
    "AsyncClient",
    "AsyncCollection",
    "AsyncFailedJob",
    "AsyncIndex",
    "AsyncJob",
    "AsyncLock",
    "AsyncMirror",
    "AsyncQueue",
    "AsyncTransaction",
    "ChangeBatch",
    "Client",
    "Collection",
    "Entry",
    "FailedJob",
    "GetReply",
    "Index",
    "InvalidValue",
    "Item",
    "ItemChange",
    "Job",
    "Key",
    "LeaseLost",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Mirror",
    "Page",
    "PutReply",
    "Queue",
    "QueueStats",
    "ScanEntry",
    "Siblings",
    "Transaction",
    "TxnConflict",
    "TxnReply",
    "TypedValue",
    "Unreachable",
    "UpdateReply",
    "lock_value",
]

_MODULES = {
    "AsyncClient": "kvbus.client.aio.client",
    "Client": "kvbus.client.sync.client",
    "AsyncCollection": "kvbus.client.layers.collection",
    "Collection": "kvbus.client.sync.collection",
    "AsyncIndex": "kvbus.client.layers.index",
    "Index": "kvbus.client.sync.index",
    "ChangeBatch": "kvbus.client.api.feed",
    "Entry": "kvbus.client.collection.view",
    "Item": "kvbus.client.collection.view",
    "ItemChange": "kvbus.client.collection.view",
    "Key": "kvbus.client.collection.keys",
    "AsyncMirror": "kvbus.client.layers.mirror",
    "Mirror": "kvbus.client.sync.mirror",
    "Page": "kvbus.client.collection.view",
    "InvalidValue": "kvbus.client.failures",
    "GetReply": "kvbus.client.replies",
    "AsyncLock": "kvbus.client.aio.lock",
    "Lock": "kvbus.client.sync.lock",
    "LockLost": "kvbus.client.failures",
    "LockTimeout": "kvbus.client.failures",
    "lock_value": "kvbus.client.api.lease",
    "PutReply": "kvbus.client.replies",
    "ScanEntry": "kvbus.client.replies",
    "AsyncJob": "kvbus.client.layers.job",
    "AsyncFailedJob": "kvbus.client.layers.job",
    "AsyncQueue": "kvbus.client.layers.queue",
    "Job": "kvbus.client.sync.job",
    "FailedJob": "kvbus.client.sync.job",
    "Queue": "kvbus.client.sync.queue",
    "QueueStats": "kvbus.client.jobs.results",
    "LeaseLost": "kvbus.client.failures",
    "Siblings": "kvbus.client.failures",
    "AsyncTransaction": "kvbus.client.aio.transaction",
    "Transaction": "kvbus.client.sync.transaction",
    "TxnConflict": "kvbus.client.replies",
    "TxnReply": "kvbus.client.replies",
    "TypedValue": "kvbus.core.typed.values",
    "Unreachable": "kvbus.client.failures",
    "UpdateReply": "kvbus.client.replies",
}


def __getattr__(name: str) -> object:
    """Import a public name on first use."""
    if name not in _MODULES:
        raise AttributeError(f"module 'kvbus.client' has no attribute {name!r}")
    value: object = getattr(import_module(_MODULES[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
