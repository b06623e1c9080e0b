"""Turns the writes on one key of a typed keyspace into one new version. The state is defined in :mod:`typed`."""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from kvbus.core.typed.values import TypedValue
from kvbus.core.typed.writes import MAX_COLLECTION_BYTES, Draft, Edit, Increment, Result, Touch, Write
from kvbus.errors import ClientError, Conflict
from kvbus_modes.ap.versions.record import Sibling, decode_record, encode_record
from kvbus_modes.ap.versions.siblings import EpochLease, merge
from kvbus_modes.ap.versions.typed import FIELD, MEMBER, VALUE, Entry, fold, write

KEY_EXISTS = "the key exists already, and nothing was written"


class WriteContext(NamedTuple):
    """The properties that the writes of one batch share.

    ``expiry_ms`` is None if they set no TTL. A touch then removes the TTL. ``clock_uncertainty_ms`` is how far the
    node's time, ``wall_ms``, may be ahead of the true time. It is 0 while the time is confirmed.
    With ``if_absent``, a put fails if the key exists, and its entries lose against all concurrent ones.
    """

    lease: EpochLease
    timestamp: int
    wall_ms: int
    expiry_ms: int | None = None
    clock_uncertainty_ms: int = 0
    collection_bytes: int = MAX_COLLECTION_BYTES
    if_absent: bool = False


def apply_writes(
    record: bytes | None, writes: Sequence[Write], context: WriteContext
) -> tuple[bytes | None, list[Result | ClientError]]:
    """Apply ``writes`` in order. Return the new record, or None if all of them failed, and the result of each.

    Raises:
        ValueError: ``record`` is malformed.
    """
    if not (record and _must_keep_expired(record, writes, context)):
        return _apply(record, writes, context)
    # The new version does not replace the state that looks expired. The two merge if that state turns out to be live.
    local_siblings = [sibling for sibling in decode_record(record) if _is_from_this_start(sibling, context.lease)]
    written, results = _apply(encode_record(local_siblings) if local_siblings else None, writes, context)
    return written and merge(written, record), results


def _must_keep_expired(record: bytes, writes: Sequence[Write], context: WriteContext) -> bool:
    """Return whether ``writes`` would discard a state that only an unconfirmed time shows as expired."""
    if not context.clock_uncertainty_ms or any(isinstance(each, TypedValue) for each in writes):
        return False
    return any(
        0 <= context.wall_ms - sibling.expiry_ms < context.clock_uncertainty_ms
        and not _is_from_this_start(sibling, context.lease)
        for sibling in decode_record(record)
        if sibling.expiry_ms is not None
    )


def _is_from_this_start(sibling: Sibling, lease: EpochLease) -> bool:
    """Return whether this process made every write in ``sibling``, and therefore set its expiry by the same clock."""
    dots = sibling.context.with_dot(sibling.dot).latest()
    return all(server == lease.server and epoch >= lease.first_epoch for (server, epoch), _ in dots)


def _apply(
    record: bytes | None, writes: Sequence[Write], context: WriteContext
) -> tuple[bytes | None, list[Result | ClientError]]:
    state = fold(record, context.wall_ms)
    draft = Draft(state.typed_value(), context.collection_bytes)
    # The new value of each name that the writes change, or None if they remove it.
    changed: dict[bytes, bytes | None] = {}
    by: int | None = None
    results: list[Result | ClientError] = []
    for each in writes:
        existed = draft.exists
        if existed and context.if_absent:
            results.append(Conflict(KEY_EXISTS))
            continue
        try:
            results.append(draft.apply(each))
        except ClientError as error:
            results.append(error.as_answer())
            continue
        if isinstance(each, Increment):
            by = (by or 0) + each.by
        elif isinstance(each, Edit):
            changed |= _edited(each)
        elif isinstance(each, TypedValue):
            state.clear()
            changed, by, existed = _names(each), None, False
        if (
            not existed
            or isinstance(each, Touch)
            or (context.expiry_ms is not None and not isinstance(each, Increment))
        ):
            state.expiry_ms = inf if context.expiry_ms is None else context.expiry_ms
    if all(isinstance(result, ClientError) for result in results):
        return None, results
    if changed:
        state.entries = {key: entry for key, entry in state.entries.items() if key[0] not in changed}
    # All entries of a member are equal, so they save the space of a timestamp.
    new = {
        name: Entry(0 if name[:1] == MEMBER or context.if_absent else context.timestamp, value)
        for name, value in changed.items()
        if value is not None
    }
    return write(record, state, new, by, context.lease, context.timestamp, context.wall_ms), results


def needs_read(each: Write) -> bool:
    """Return whether a write must also apply to the versions that its coordinator lacks."""
    if isinstance(each, Edit):
        return each.is_map or None in each.items.values()
    return not isinstance(each, Increment)


def needs_record(each: Write) -> bool:
    """Return whether a write would be silently lost on a node that knows nothing about the key."""
    if isinstance(each, Edit):
        return None in each.items.values()
    return isinstance(each, Touch) or (isinstance(each, TypedValue) and not each)


def _edited(edit: Edit) -> dict[bytes, bytes | None]:
    kind = FIELD if edit.is_map else MEMBER
    return {kind + name: value for name, value in edit.items.items()}


def _names(typed: TypedValue) -> dict[bytes, bytes | None]:
    members = {MEMBER + member: b"" for member in sorted(typed.members)}
    return {VALUE: typed.value, **members, **{FIELD + name: value for name, value in typed.fields.items()}}
