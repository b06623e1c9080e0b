"""Increments and edits in typed keyspaces. The leader computes the new value and proposes it as an ordinary write.

:mod:`.counters` explains why this is safe, and how an increment with an id is deduplicated.
"""

from collections.abc import Sequence

from kvbus.core.topology.restores import RestoredKeys
from kvbus.core.typed.values import ABSENT, TypedValue, decode_value, encode_value
from kvbus.core.typed.writes import Draft, Edit, decode_write
from kvbus.errors import ClientError, Corrupt
from kvbus_modes.cp.frames import OperationResult
from kvbus_modes.cp.raft.entries import Change, expiry_of, read_record
from kvbus_modes.cp.raft.receipts import ReceiptKeys
from kvbus_modes.cp.requests.counters import PendingRecords, read_receipt, receipt_writes, undone_error
from kvbus_modes.cp.requests.group_request import (
    Updates,
)


def evaluate_updates(
    request: Updates,
    pending_records: PendingRecords,
    receipt_keys: ReceiptKeys,
    index: int,
    time_ms: int,
    max_bytes: int,
    restores: Sequence[RestoredKeys],
) -> tuple[Change, list[OperationResult]]:
    """Return one entry for all updates of one key, which will have the log index ``index``, and the result of each.

    Only the last update that changes the key gets the entry's revision, and the others get 0. An edit may grow the
    key to ``max_bytes``.
    """
    key = request.key
    receipts = [
        [] if once is None else receipt_keys.candidates(key, once, time_ms, pending_records.keys)
        for once in request.ids
    ]
    candidate_keys = [candidate for each in receipts for candidate in each]
    record, *stored_receipts = pending_records.get_records([key, *candidate_keys])
    receipt_values = {
        candidate: read_receipt(receipt)[1] for candidate, receipt in zip(candidate_keys, stored_receipts, strict=True)
    }
    _, values = read_record(record, time_ms)
    try:
        draft = Draft(decode_value(values[0]) if values else ABSENT, max_bytes)
        writes = [decode_write(value) for value in request.operands]
    except ValueError as cause:
        return Change((), (), (), time_ms), [Corrupt(f"a typed value is malformed: {cause}")] * len(request.operands)
    new_expiry_ms = time_ms + request.ttl_ms if request.ttl_ms else 0
    expires_at_ms = expiry_of(record) if record and values else 0
    results: list[OperationResult] = []
    written: dict[bytes, bytes | None] = {}
    last: tuple[int, bytes] | None = None
    for write, candidates in zip(writes, receipts, strict=True):
        if found := next(filter(receipt_values.get, candidates), None):
            undone = None
            if restores and found not in written:
                removes = isinstance(write, Edit) and _removes_present_item(write, draft.typed_value())
                undone = undone_error(key, found, pending_records, restores, removes_present_item=removes)
            results.append(undone or (0, receipt_values[found]))
            continue
        existed = draft.exists
        try:
            result = draft.apply(write)
        except ClientError as error:
            results.append(error.as_answer())
            continue
        sets_ttl = not existed or (isinstance(write, Edit) and request.ttl_ms > 0)
        if sets_ttl:
            expires_at_ms = new_expiry_ms
        is_unchanged = isinstance(write, Edit) and not (result.added or result.removed) and not _overwrites(write)
        if not is_unchanged or (sets_ttl and existed):
            last = len(results), result.encode()
        results.append((0, [result.encode()]))
        if candidates:
            written |= receipt_writes(candidates[0], result.encode(), restores)
            receipt_values[candidates[0]] = [result.encode()]
    if last is not None or (record and not values):
        # An expired record is removed even if nothing changes, because the results have reported the key as absent.
        written[key] = encode_value(draft.typed_value()) if draft.exists else None
    if last is not None and draft.exists:
        results[last[0]] = index, [last[1]]
    return Change([*written], [*written.values()], [None] * len(written), time_ms, expires_at_ms), results


def _removes_present_item(edit: Edit, current: TypedValue) -> bool:
    present = current.fields if edit.is_map else current.members
    return any(value is None and name in present for name, value in edit.items.items())


def _overwrites(edit: Edit) -> bool:
    return edit.is_map and any(value is not None for value in edit.items.values())
