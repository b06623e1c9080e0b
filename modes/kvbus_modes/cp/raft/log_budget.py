"""Raft log retention. The entries that a node keeps for lagging members share one memory budget."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from kvbus.consensus.log import GroupLog
from kvbus.errors import ReadOnly

_MAX_BYTES = 24 << 20
"""The default budget for the entries of all groups together."""
_MAX_PINNED_BYTES = 256 << 20
"""The combined budget for logs that retain the writes made during a snapshot transfer."""


def keep_within_budget(logs: Iterable[GroupLog], max_bytes: int | None = None) -> bool:
    """Halve the largest logs until all logs together fit the budget, and return whether they fit.

    Trimmed entries that a follower still needs move to the engine's archive on disk, if the engine has one. Entries
    that this node has not applied are never trimmed. Logs that keep entries for a snapshot transfer (pinned logs) may
    exceed the budget. The other logs can always use at least half of the budget.
    """
    max_bytes = max_bytes or _MAX_BYTES
    pinned: list[GroupLog] = []
    others: list[GroupLog] = []
    for log in logs:
        (pinned if log.pins else others).append(log)
    if not pinned and sum(log.size_bytes for log in others) <= max_bytes:
        return True
    _shrink(pinned, max_bytes - sum(log.size_bytes for log in others), lambda log: log.unpinned_index)
    remaining_bytes = max(max_bytes - sum(log.size_bytes for log in pinned), max_bytes // 2)
    others_fit = _shrink(others, remaining_bytes, lambda log: log.applied_index)
    return _shrink(pinned, _MAX_PINNED_BYTES, lambda log: log.applied_index) and others_fit


def _shrink(logs: Sequence[GroupLog], max_bytes: int, limit: Callable[[GroupLog], int]) -> bool:
    excess_bytes = sum(log.size_bytes for log in logs) - max_bytes
    for log in sorted(logs, key=lambda log: log.size_bytes, reverse=True):
        if excess_bytes <= 0:
            break
        before_bytes = log.size_bytes
        # A full disk cannot record the truncation. That is harmless, because the logs cannot grow on a full disk
        # either.
        with suppress(ReadOnly):
            log.trim_older_half(limit(log))
        excess_bytes -= before_bytes - log.size_bytes
    return excess_bytes <= 0
