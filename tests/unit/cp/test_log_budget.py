"""A node's Raft logs share one memory budget, regardless of the number of groups and of unavailable members."""

import pytest

from kvbus.consensus.log import GroupLog
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus_modes.cp.raft import log_budget
from kvbus_modes.cp.raft.log_budget import keep_within_budget
from tests.workers import NO_WORKER


def logs_of(sizes: list[int], *, applied: int) -> list[GroupLog]:
    """Return one log per size, each with 100 entries of that size, of which ``applied`` are applied."""
    engine = engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=lambda: 0.0)
    logs = [GroupLog(engine.raft_log, group, 1) for group in range(len(sizes))]
    for group, (log, size) in enumerate(zip(logs, sizes, strict=True)):
        log.append(1, [1] * 100, [bytes(size)] * 100)
        engine.raft_log.apply(group, applied, [], [])
    return logs


def test_largest_logs_drop_their_older_halves_until_all_fit_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_budget, "_MAX_BYTES", 500_000)
    logs = logs_of([1000, 5000, 2000, 100], applied=100)
    keep_within_budget(logs)
    assert [log.first_index for log in logs] == [1, 51, 51, 1]
    assert sum(log.size_bytes for log in logs) <= 500_000
    keep_within_budget(logs)
    assert [log.first_index for log in logs] == [1, 51, 51, 1]


def test_unapplied_entries_are_kept_regardless_of_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_budget, "_MAX_BYTES", 1000)
    logs = logs_of([1000, 2000], applied=3)
    for _ in range(9):
        keep_within_budget(logs)
    assert [log.first_index for log in logs] == [4, 4]
