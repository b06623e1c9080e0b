"""Refusal of the requests whose result depends on an expiry that the leader cannot confirm.

A leader whose time is unconfirmed cannot tell whether a record that looks expired has expired. If it reported the key
as absent, it would have to remove the record, and it could give a lock to a second holder.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvbus.errors import NoQuorum
from kvbus_modes.cp.frames import GroupRequest
from kvbus_modes.cp.raft.entries import expiry_of


def reads_records(request: GroupRequest) -> bool:
    """Return whether the result of a write depends on the current records of its keys."""
    return request.kind != "put" or any(request.expected)


def has_unconfirmed_expiry(records: Iterable[bytes | None], confirmed_ms: int, wall_ms: int) -> bool:
    """Return whether one of ``records`` has expired at ``wall_ms``, but not at ``confirmed_ms``."""
    return any(confirmed_ms < expiry_of(record) <= wall_ms for record in records if record)


def unconfirmed_expiry() -> NoQuorum:
    """Return the error for a request that :func:`has_unconfirmed_expiry` applies to."""
    return NoQuorum(
        "a key looks expired, but no majority of the members agrees on the time; the request was not applied; "
        "correct the clocks, or start the members that are down"
    )
