"""Transactions. The leader evaluates a transaction and proposes its writes as one unconditional entry.

As with increments (see :mod:`.counters`), the leader evaluates against the records as they will be when the entry is
applied. The result is valid only if that entry commits. Every transaction therefore has an entry and waits for it, even
if it only reads or its conditions fail. The entry also deletes the keys that the transaction found expired, so that
they cannot reappear under a leader whose clock is behind.

A transaction travels as a ``GroupRequest`` with one row per key and a final row for the transaction itself. Source:
PEER_PROTOCOL.md, "CP frames". As in other requests, revisions appear only in ``expected`` and as the first item of each
result.
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct, pack

from kvbus.core.keyspace import ENGINE_HEAD_BYTES, Keyspace, escaped
from kvbus.core.placement.tags import tag_of
from kvbus.core.transaction import Transaction, TransactionCall
from kvbus.errors import BadRequest, ClientError, Conflict, TooLarge
from kvbus_modes.cp.frames import GroupRequest, OperationResult, Success
from kvbus_modes.cp.raft.entries import REVISION_BYTES, Change, expiry_of, read_record
from kvbus_modes.cp.raft.receipts import ReceiptKeys
from kvbus_modes.cp.requests.counters import PendingRecords, read_receipt

_ACTION = Struct("<BQ")
"""The start of a key's row: the flags and the TTL. The value of a put follows."""
_GET, _PUT, _DELETE, _KEEP_TTL = 1, 2, 4, 8
_COMMITTED, _REPLAYED, _CONFLICT = b"committed", b"replayed", b"conflict"
_DISPLAYED_KEY_BYTES = 64


def placement_error(transaction: Transaction, keyspace: Keyspace) -> ClientError | None:
    """Return the error for a transaction whose keys are not guaranteed to share a partition."""
    first, tag = transaction.keys[0], tag_of(keyspace.placement, transaction.keys[0])
    other = next((key for key in transaction.keys if tag_of(keyspace.placement, key) != tag), None)
    if other is None:
        return None
    if keyspace.placement == "keys":
        return BadRequest(
            f"keyspace {keyspace.name} places each key separately, so a transaction can use only one key; "
            "use a keyspace from kvbus keyspace add NAME --mode cp --placement tags"
        )
    return BadRequest(
        f"the keys {_display_key(first)} and {_display_key(other)} have different tags; "
        "put the same {tag} in all keys of a transaction, or use a keyspace with --placement one"
    )


def request_rows(
    transaction: Transaction, keyspace: Keyspace, engine_keys: Sequence[bytes]
) -> tuple[list[bytes], list[bytes | None], list[bytes | None]]:
    """Return the columns ``keys``, ``values`` and ``expected`` of a transaction's ``GroupRequest``."""
    actions: list[bytes | None] = []
    expected: list[bytes | None] = []
    reads = dict.fromkeys(transaction.reads, _GET)
    for key in transaction.keys:
        flags, write, revision = reads.get(key, 0), transaction.writes.get(key), transaction.expected.get(key)
        if write is None:
            actions.append(_ACTION.pack(flags, 0))
        elif write.value is None:
            actions.append(_ACTION.pack(flags | _DELETE, 0))
        else:
            actions.append(_ACTION.pack(flags | _PUT | _KEEP_TTL * write.keep_ttl, write.ttl_ms) + write.value)
        expected.append(None if revision is None else revision.to_bytes(REVISION_BYTES, "little"))
    scoped_id = None
    if transaction.once is not None:
        # Prefix the idempotency id with the hash tag, because transactions on other tags in the same partition may use
        # the same id.
        tag = tag_of(keyspace.placement, transaction.keys[0])
        scoped_id = pack("<I", len(tag)) + tag + transaction.once
    return [*engine_keys, engine_keys[0][:ENGINE_HEAD_BYTES]], [*actions, scoped_id], [*expected, None]


def evaluate(
    request: GroupRequest,
    pending_records: PendingRecords,
    receipt_keys: ReceiptKeys,
    index: int,
    time_ms: int,
    max_bytes: int,
) -> tuple[Change, list[OperationResult]]:
    """Return a transaction's entry, which will have the log index ``index``, and the result of each row.

    The transaction may read ``max_bytes`` of values.
    """
    keys, scoped_id = request.keys[:-1], request.values[-1]
    actions = [action or b"" for action in request.values[:-1]]
    conditions = request.expected[:-1]
    receipts = [] if scoped_id is None else receipt_keys.candidates(request.keys[-1], scoped_id, time_ms)
    records = pending_records.get_records([*keys, *receipts])
    current = [read_record(record, time_ms) for record in records[: len(keys)]]
    # Maps each key of the entry to its value and its expiry time.
    writes: dict[bytes, tuple[bytes | None, int]] = {
        key: (None, 0)
        for key, record, (revision, _) in zip(keys, records, current, strict=False)
        if record and not revision
    }
    first_revision = max((read_receipt(record)[0] for record in records[len(keys) :]), default=0)
    if not first_revision and any(
        condition is not None and int.from_bytes(condition, "little") != revision
        for condition, (revision, _) in zip(conditions, current, strict=True)
    ):
        is_wanted = [bool(action[0] & _GET or each) for action, each in zip(actions, conditions, strict=True)]
        rows = _with_values(current, is_wanted, max_bytes) or [(revision, []) for revision, _ in current]
        return _change(writes, time_ms), [*rows, (0, [_CONFLICT])]
    rows = _with_values(current, [bool(action[0] & _GET) for action in actions], max_bytes)
    if not rows and not first_revision:
        error = TooLarge(f"a transaction may read {max_bytes} bytes of values, and nothing was written; get fewer keys")
        return _change(writes, time_ms), [error] * len(request.keys)
    if first_revision:
        rows = rows or [(revision, []) for revision, _ in current]
        return _change(writes, time_ms), [*rows, (first_revision, [_REPLAYED])]
    revision = 0
    for key, action, record, (exists, _) in zip(keys, actions, records, current, strict=False):
        flags, ttl_ms = _ACTION.unpack_from(action)
        if flags & (_PUT | _DELETE):
            expiry = expiry_of(record) if flags & _KEEP_TTL and record and exists else ttl_ms and time_ms + ttl_ms
            writes[key] = action[_ACTION.size :] if flags & _PUT else None, expiry
            revision = index
    receipt = receipts[0] if receipts and revision else None
    return _change(writes, time_ms, receipt), [*rows, (revision, [_COMMITTED])]


def settle(call: TransactionCall, results: Sequence[OperationResult]) -> str:
    """Store a transaction's outcome in its call. Return ``ok`` or the error code."""
    last, transaction = results[-1], call.transaction
    if isinstance(last, ClientError):
        call.refuse(0, last)
        return last.code
    revision, (status,) = last
    rows = {key: row for key, row in zip(transaction.keys, results, strict=False) if isinstance(row, tuple)}
    if status == _CONFLICT:
        call.refuse(0, _conflict(transaction, rows))
        return Conflict.code
    call.fields = {
        "values": [rows[key][1] for key in transaction.reads],
        "revs": [rows[key][0] for key in transaction.reads],
    }
    if status == _REPLAYED:
        call.fields["replayed"] = True
    call.settle(0, revision or None)
    return "ok"


def _with_values(current: Sequence[Success], is_wanted: Sequence[bool], max_bytes: int) -> list[Success]:
    """Return all revisions and the wanted values, or an empty list if those values are too large for a reply."""
    rows = [(revision, values if wanted else []) for (revision, values), wanted in zip(current, is_wanted, strict=True)]
    return rows if sum(len(values[0]) for _, values in rows if values) <= max_bytes else []


def _change(writes: dict[bytes, tuple[bytes | None, int]], time_ms: int, receipt: bytes | None = None) -> Change:
    """Return the entry for ``writes``. It has a column of expiry times only if the puts need different ones."""
    keys, values = list(writes), [value for value, _ in writes.values()]
    put_expiries = {expiry: None for value, expiry in writes.values() if value is not None}
    earliest = min(filter(None, put_expiries), default=0)
    expiries = [expiry for _, expiry in writes.values()]
    if receipt is not None:
        # The receipt is the record that detects a retry of this transaction. It needs no value, because a retry needs
        # only the transaction's revision, which is also the revision of the receipt.
        keys, values, expiries = [*keys, receipt], [*values, b""], [*expiries, 0]
    return Change(keys, values, [None] * len(keys), time_ms, earliest, False, expiries if len(put_expiries) > 1 else ())


def _conflict(transaction: Transaction, rows: dict[bytes, Success]) -> Conflict:
    key = next((key for key, revision in transaction.expected.items() if rows[key][0] != revision), None)
    if key is None:
        # The conditions were evaluated with one ``rev_base``, and the rows were converted with another.
        reason = "the revisions of the keyspace changed while the transaction was in flight"
    else:
        actual = f"its revision is {rows[key][0]}" if rows[key][0] else "it does not exist"
        reason = f"the key {_display_key(key)} is not at the expected revision: {actual}"
    current = [[each, *rows[each]] for each in dict.fromkeys([*transaction.expected, *transaction.reads])]
    return Conflict(f"{reason}; nothing was written", details={"current": current})


def _display_key(key: bytes) -> str:
    return escaped(key[:_DISPLAYED_KEY_BYTES]) + "…" * (len(key) > _DISPLAYED_KEY_BYTES)
