"""The interfaces that a plug-in implements, which are called *ports*, and the types that they use.

A mode or an engine needs to import only this package and :mod:`kvbus.errors`::

    from kvbus.ports import Effects, Mode, ModeContext, Tick

Each name is imported on first use, so that the client and the command line do not load the modules of a node.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvbus.core.backup.page import Page
    from kvbus.core.capabilities import Capabilities
    from kvbus.core.change_log import ChangeLog
    from kvbus.core.columns import ColumnError, pack_column, unpack_column
    from kvbus.core.commit_waiters import CommitWaiters
    from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, Keyspace, partition_of_key
    from kvbus.core.links import Links
    from kvbus.core.locator import Located, Locator
    from kvbus.core.metrics import Metrics
    from kvbus.core.pacing import Pacer, WorkKind
    from kvbus.core.quorum import ReplicaSet
    from kvbus.core.request import DEADLINE_SHARE, Call, Options, RequestColumns, ScanRequest
    from kvbus.core.tick import REPAIR_NOW, STOP_JOB, Effects, Tick
    from kvbus.core.topology import Member, Topology
    from kvbus.core.types import Epoch, Lsn, NodeIndex, NodeMask
    from kvbus.ports.background_sync import BackgroundSync, Rollback, Syncer
    from kvbus.ports.directory import DirectoryState
    from kvbus.ports.disk import AppendFile, Disk, Folder, FolderDisk, ReadFile
    from kvbus.ports.engine import (
        ChunkingEngine,
        Engine,
        EngineSettings,
        IndexingEngine,
        IteratingEngine,
        MeasuringEngine,
        OpenEngine,
        QuotaEngine,
        ReadPath,
        ReadTable,
        RecordTimes,
        SearchStep,
        Snapshot,
    )
    from kvbus.ports.engine_tools import Damage, EngineTools, FileReport, Inspection, Listing
    from kvbus.ports.export import Exporter, PinRequest, Prepared, Salvager
    from kvbus.ports.mode import DataState, Limits, Mode, ModeContext, ModePlugin, ReplicaState, VersionedPlugin
    from kvbus.ports.raft_log import HardState, RaftLog
    from kvbus.ports.switch import Row, Switcher
    from kvbus.ports.worker import Worker

__all__ = [
    "AFTER_ALL",
    "DEADLINE_SHARE",
    "ENGINE_HEAD_BYTES",
    "REPAIR_NOW",
    "STOP_JOB",
    "AppendFile",
    "BackgroundSync",
    "Call",
    "Capabilities",
    "ChangeLog",
    "ChunkingEngine",
    "ColumnError",
    "CommitWaiters",
    "Damage",
    "DataState",
    "DirectoryState",
    "Disk",
    "Effects",
    "Engine",
    "EngineSettings",
    "EngineTools",
    "Epoch",
    "Exporter",
    "FileReport",
    "Folder",
    "FolderDisk",
    "HardState",
    "IndexingEngine",
    "Inspection",
    "IteratingEngine",
    "Keyspace",
    "Limits",
    "Links",
    "Listing",
    "Located",
    "Locator",
    "Lsn",
    "MeasuringEngine",
    "Member",
    "Metrics",
    "Mode",
    "ModeContext",
    "ModePlugin",
    "NodeIndex",
    "NodeMask",
    "OpenEngine",
    "Options",
    "Pacer",
    "Page",
    "PinRequest",
    "Prepared",
    "QuotaEngine",
    "RaftLog",
    "ReadFile",
    "ReadPath",
    "ReadTable",
    "RecordTimes",
    "ReplicaSet",
    "ReplicaState",
    "RequestColumns",
    "Rollback",
    "Row",
    "Salvager",
    "ScanRequest",
    "SearchStep",
    "Snapshot",
    "Switcher",
    "Syncer",
    "Tick",
    "Topology",
    "VersionedPlugin",
    "WorkKind",
    "Worker",
    "pack_column",
    "partition_of_key",
    "unpack_column",
]

_NAMES_BY_MODULE = {
    "kvbus.core.backup.page": ("Page",),
    "kvbus.core.capabilities": ("Capabilities",),
    "kvbus.core.change_log": ("ChangeLog",),
    "kvbus.core.columns": ("ColumnError", "pack_column", "unpack_column"),
    "kvbus.core.commit_waiters": ("CommitWaiters",),
    "kvbus.core.keyspace": ("AFTER_ALL", "ENGINE_HEAD_BYTES", "Keyspace", "partition_of_key"),
    "kvbus.core.links": ("Links",),
    "kvbus.core.locator": ("Located", "Locator"),
    "kvbus.core.metrics": ("Metrics",),
    "kvbus.core.pacing": ("Pacer", "WorkKind"),
    "kvbus.core.quorum": ("ReplicaSet",),
    "kvbus.core.request": ("DEADLINE_SHARE", "Call", "Options", "RequestColumns", "ScanRequest"),
    "kvbus.core.tick": ("REPAIR_NOW", "STOP_JOB", "Effects", "Tick"),
    "kvbus.core.topology": ("Member", "Topology"),
    "kvbus.core.types": ("Epoch", "Lsn", "NodeIndex", "NodeMask"),
    "kvbus.ports.background_sync": ("BackgroundSync", "Rollback", "Syncer"),
    "kvbus.ports.directory": ("DirectoryState",),
    "kvbus.ports.disk": ("AppendFile", "Disk", "Folder", "FolderDisk", "ReadFile"),
    "kvbus.ports.engine": (
        "Engine",
        "EngineSettings",
        "IndexingEngine",
        "ChunkingEngine",
        "IteratingEngine",
        "MeasuringEngine",
        "QuotaEngine",
        "OpenEngine",
        "ReadPath",
        "ReadTable",
        "RecordTimes",
        "SearchStep",
        "Snapshot",
    ),
    "kvbus.ports.engine_tools": ("Damage", "EngineTools", "FileReport", "Inspection", "Listing"),
    "kvbus.ports.export": ("Exporter", "PinRequest", "Prepared", "Salvager"),
    "kvbus.ports.mode": ("DataState", "Limits", "Mode", "ModeContext", "ModePlugin", "ReplicaState", "VersionedPlugin"),
    "kvbus.ports.raft_log": ("HardState", "RaftLog"),
    "kvbus.ports.switch": ("Row", "Switcher"),
    "kvbus.ports.worker": ("Worker",),
}


def __getattr__(name: str) -> object:
    """Import a public name on first use."""
    for module, names in _NAMES_BY_MODULE.items():
        if name in names:
            value: object = getattr(import_module(module), name)
            globals()[name] = value
            return value
    raise AttributeError(f"module 'kvbus.ports' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
