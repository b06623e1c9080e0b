"""The load and the stored size of each keyspace on this node."""

from collections.abc import Iterable, Mapping
from typing import cast

from kvbus.core.history import HistorySize, KeepsHistory
from kvbus.core.indexes.setting import IndexState, KeepsIndexes
from kvbus.core.keyspace import Keyspace
from kvbus.core.metrics import Load, stat_name
from kvbus.ports.engine import Engine, MeasuringEngine
from kvbus.ports.mode import Mode


def stored_bytes(engine: Engine, keyspaces: Mapping[str, Keyspace]) -> dict[str, int]:
    """Return the approximate size of each keyspace by name, or nothing if the engine cannot estimate it."""
    if not hasattr(engine, "keyspace_bytes"):
        return {}
    sizes = cast("MeasuringEngine", engine).keyspace_bytes([keyspace.space for keyspace in keyspaces.values()])
    return dict(zip(keyspaces, sizes, strict=True))


def history_sizes(modes: Iterable[Mode]) -> dict[str, HistorySize]:
    """Return the size of each keyspace's history by name, without the keyspaces that have none."""
    return {
        name: size for mode in modes if isinstance(mode, KeepsHistory) for name, size in mode.history_sizes().items()
    }


def index_states(modes: Iterable[Mode]) -> dict[tuple[str, str], IndexState]:
    """Return the state of each index on this node, by the name of its keyspace and its id."""
    return {
        key: state for mode in modes if isinstance(mode, KeepsIndexes) for key, state in mode.index_states().items()
    }


def keyspace_stats(loads: Mapping[str, Load], engine: Engine, keyspaces: Mapping[str, Keyspace]) -> dict[str, int]:
    stats = {stat_name(name, "stored_kib"): size >> 10 for name, size in stored_bytes(engine, keyspaces).items()}
    for name, load in loads.items():
        stats[stat_name(name, "operations_total")] = sum(load.operations.values())
        stats[stat_name(name, "refused_total")] = load.refused
        stats[stat_name(name, "received_kib_total")] = load.received_bytes >> 10
        stats[stat_name(name, "sent_kib_total")] = load.sent_bytes >> 10
    return stats
