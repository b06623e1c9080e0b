"""kvbus is a distributed, highly available key-value store built on ZeroMQ.

The clients, ``LocalStore`` and the exceptions are imported on first use, which keeps ``import kvbus`` fast::

    from kvbus import Client

    with Client(["tcp://127.0.0.1:7400"]) as client:
        ...
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvbus.client import (
        AsyncClient,
        AsyncCollection,
        AsyncFailedJob,
        AsyncIndex,
        AsyncJob,
        AsyncLock,
        AsyncMirror,
        AsyncQueue,
        AsyncTransaction,
        ChangeBatch,
        Client,
        Collection,
        Entry,
        FailedJob,
        GetReply,
        Index,
        InvalidValue,
        Item,
        ItemChange,
        Job,
        Key,
        LeaseLost,
        Lock,
        LockLost,
        LockTimeout,
        Mirror,
        Page,
        PutReply,
        Queue,
        QueueStats,
        Siblings,
        Transaction,
        TxnConflict,
        TxnReply,
        TypedValue,
        Unreachable,
        UpdateReply,
        lock_value,
    )
    from kvbus.errors import (
        BadRequest,
        ClientError,
        ConfigError,
        Conflict,
        Corrupt,
        CorruptionError,
        HistoryLost,
        IndexNotReady,
        Internal,
        KvbusError,
        NoQuorum,
        Overloaded,
        PeerProtocolError,
        PossiblyUndone,
        QuotaExceeded,
        ReadOnly,
        RequestTimeout,
        ShuttingDown,
        StaleEpoch,
        TooLarge,
        TooManySiblings,
        Unauthorized,
        UnknownKeyspace,
        UnknownOp,
        Unsupported,
        WrongType,
    )
    from kvbus.local.store import LocalStore

__version__ = "0.12.0"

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
    "BadRequest",
    "ChangeBatch",
    "Client",
    "ClientError",
    "Collection",
    "ConfigError",
    "Conflict",
    "Corrupt",
    "CorruptionError",
    "Entry",
    "FailedJob",
    "GetReply",
    "HistoryLost",
    "Index",
    "IndexNotReady",
    "Internal",
    "InvalidValue",
    "Item",
    "ItemChange",
    "Job",
    "Key",
    "KvbusError",
    "LeaseLost",
    "LocalStore",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Mirror",
    "NoQuorum",
    "Overloaded",
    "Page",
    "PeerProtocolError",
    "PossiblyUndone",
    "PutReply",
    "Queue",
    "QueueStats",
    "QuotaExceeded",
    "ReadOnly",
    "RequestTimeout",
    "ShuttingDown",
    "Siblings",
    "StaleEpoch",
    "TooLarge",
    "TooManySiblings",
    "Transaction",
    "TxnConflict",
    "TxnReply",
    "TypedValue",
    "Unauthorized",
    "UnknownKeyspace",
    "UnknownOp",
    "Unreachable",
    "Unsupported",
    "UpdateReply",
    "WrongType",
    "__version__",
    "lock_value",
]

_HOMES = ("kvbus.errors", "kvbus.client", "kvbus.local.store")


def __getattr__(name: str) -> object:
    """Import a public name on first use."""
    if name not in __all__:
        raise AttributeError(f"module 'kvbus' has no attribute {name!r}")
    home = next(module for module in map(import_module, _HOMES) if name in dir(module))
    value: object = getattr(home, name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
