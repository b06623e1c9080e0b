"""Jepsen-style test kit: histories of client operations, and checkers that verify them.

A checker is a pure function that takes a :class:`History` and returns a :class:`Verdict`. The checkers are independent
of the implementation, so they can check the history of any store. docs/reference/histories.md describes the format
and the models.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvbus.errors import HistoryError
from kvbus.testing.availability import availability, refusal
from kvbus.testing.convergence import convergence, digests_converged
from kvbus.testing.history import History, Kind, Operation, Outcome
from kvbus.testing.history_file import history_lines, parsed_history, read_history, write_history
from kvbus.testing.linearizability import linearizability
from kvbus.testing.lost_writes import lost_writes
from kvbus.testing.recorder import Recorder
from kvbus.testing.revisions import growing_revisions
from kvbus.testing.verdict import Verdict
from kvbus.testing.visibility import visibility

if TYPE_CHECKING:
    from kvbus.testing.harness.cluster import Cluster, NotConverged
    from kvbus.testing.harness.gateway import Gateway

_HARNESS_NAMES = ("Cluster", "Gateway", "NotConverged")

__all__ = [
    "Cluster",
    "Gateway",
    "History",
    "HistoryError",
    "Kind",
    "NotConverged",
    "Operation",
    "Outcome",
    "Recorder",
    "Verdict",
    "availability",
    "convergence",
    "digests_converged",
    "growing_revisions",
    "history_lines",
    "linearizability",
    "lost_writes",
    "parsed_history",
    "read_history",
    "refusal",
    "visibility",
    "write_history",
]


def __getattr__(name: str) -> object:
    """Import the harness on first use, so that the checkers depend only on the standard library."""
    if name in _HARNESS_NAMES:
        from kvbus.testing.harness import cluster

        return getattr(cluster, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
