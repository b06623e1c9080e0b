"""Turns the writes that a leader has received in one step of the node into Raft log entries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvbus.consensus.log import GroupLog
from kvbus.core.transaction import TXN
from kvbus.ports.engine import Engine
from kvbus.ports.mode import Limits
from kvbus_modes.cp.frames import LOAD, GroupRequest
from kvbus_modes.cp.raft.entries import Change, expiry_of, read_record
from kvbus_modes.cp.raft.receipts import ReceiptKeys
from kvbus_modes.cp.requests.counters import PendingRecords, increment_results, increments
from kvbus_modes.cp.requests.pending import PendingRequest
from kvbus_modes.cp.requests.transactions import evaluate
from kvbus_modes.cp.requests.updates import evaluate_updates

LimitsOf = Callable[[int], Limits]
"""Returns the limits in the keyspace with the given number."""
_MAX_COMBINED_BYTES = 1 << 20
"""The maximum total size of the keys and values in an entry that combines several requests."""


@dataclass(slots=True)
class Proposal:
    """The requests that wait for one entry of ``term``, in the order of the entry's keys.

    ``is_unconditional`` is True if no write expects a revision, so the outcome is known before the entry is applied.
    """

    term: int
    requests: Sequence[PendingRequest]
    is_unconditional: bool = False


def build_proposals(
    requests: Sequence[PendingRequest],
    log: GroupLog,
    engine: Engine,
    receipt_keys: ReceiptKeys,
    time_ms: int,
    limits_of: LimitsOf,
) -> tuple[list[bytes], list[Proposal]]:
    """Return the entries to append to ``log`` and a proposal for each.

    This also sets the ``results`` of increments, updates and transactions.

    Raises:
        CorruptionError: A record that determines the content of an entry is corrupt.
    """
    if (combined := _combine(requests, time_ms)) is not None:
        return [combined.encode()], [Proposal(log.term, requests, combined.is_unconditional)]
    entries: list[bytes] = []
    proposals: list[Proposal] = []
    pending_records: PendingRecords | None = None
    for index, request in enumerate(requests, log.last_index + 1):
        is_load = request.group_request.kind == LOAD
        change = _load_change(request.group_request, time_ms) if is_load else _combine([request], time_ms)
        proposals.append(Proposal(log.term, [request], change is not None and change.is_unconditional))
        if change is None:
            pending_records = pending_records or PendingRecords(
                log.entries(log.applied_index + 1, log.last_index) + entries, log.applied_index + 1, engine.multi_get
            )
            if request.group_request.kind == "keep_ttl":
                change = _keep_ttl_change(request.group_request, pending_records, time_ms)
            elif request.group_request.kind == TXN:
                max_bytes = limits_of(request.group_request.space).transaction_bytes
                change, request.results = evaluate(
                    request.group_request, pending_records, receipt_keys, index, time_ms, max_bytes
                )
            elif request.group_request.kind == "update":
                max_bytes = limits_of(request.group_request.space).collection_bytes
                change, request.results = evaluate_updates(
                    request.group_request, pending_records, receipt_keys, index, time_ms, max_bytes
                )
            else:
                change, numbers = increments(request.group_request, pending_records, receipt_keys, time_ms)
                request.results = increment_results(change, numbers, index)
        entries.append(change.encode())
        if pending_records is not None:
            pending_records.add(entries[-1:])
    return entries, proposals


def _load_change(request: GroupRequest, time_ms: int) -> Change:
    expiries = [int.from_bytes(each or b"", "little") for each in request.expected]
    earliest_ms = min(filter(None, expiries), default=0)
    unconditional = [None] * len(expiries)
    return Change(
        request.keys, request.values, unconditional, time_ms, earliest_ms, False, expiries * bool(earliest_ms)
    )


def _keep_ttl_change(request: GroupRequest, pending_records: PendingRecords, time_ms: int) -> Change:
    """Return the change for a ``keep_ttl`` write.

    The change is an ordinary write. It carries the expiry time that the key will have just before the entry is applied.
    """
    (record,) = pending_records.get_records(request.keys)
    expires_at_ms = time_ms + request.ttl_ms if request.ttl_ms else 0
    if record and read_record(record, time_ms)[0]:
        expires_at_ms = expiry_of(record)
    return Change(request.keys, request.values, request.expected, time_ms, expires_at_ms)


def _combine(requests: Sequence[PendingRequest], time_ms: int) -> Change | None:
    """Combine requests into one change.

    Return None unless they are all puts or all touches, with one TTL. Also return None if a key is repeated or the
    change would be too large.
    """
    kind, ttl_ms = requests[0].group_request.kind, requests[0].group_request.ttl_ms
    if kind not in ("put", "touch"):
        return None
    keys: list[bytes] = []
    values: list[bytes | None] = []
    expected: list[bytes | None] = []
    for request in requests:
        group_request = request.group_request
        if group_request.kind != kind or group_request.ttl_ms != ttl_ms:
            return None
        keys += group_request.keys
        values += group_request.values
        expected += group_request.expected
    if len(requests) > 1 and (
        len(set(keys)) < len(keys) or sum(map(len, filter(None, keys + values))) > _MAX_COMBINED_BYTES
    ):
        return None
    return Change(keys, values, expected, time_ms, time_ms + ttl_ms if ttl_ms else 0, kind == "touch")
