"""A helper for tests in which a lagging CP member needs a snapshot."""

from kvbus_modes.cp.raft import log_budget
from kvbus_storage import raft_archive


def limit_logs(monkeypatch, size_bytes):
    """Make each node keep ``size_bytes`` of Raft entries in memory, and none in its archive."""
    monkeypatch.setattr(log_budget, "_MAX_BYTES", size_bytes)
    monkeypatch.setattr(raft_archive, "_MAX_CHUNKS", 0)
