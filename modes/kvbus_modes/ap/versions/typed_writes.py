"""Turns the writes on one key of a typed keyspace into one new version, and repeats their removals.

A removal applies only to the entries and increments that its coordinator holds. Replicas that hold more report their
records in their acknowledgements, and :func:`repeat_removals` then removes those too. An add or an increment is never
repeated. The state is defined in :mod:`typed`.
"""

from collections.abc import Mapping, Sequence
from math import inf
from typing import NamedTuple

from kvbus.core.typed.values import TypedValue
from kvbus.core.typed.writes import MAX_COLLECTION_BYTES, Draft, Edit, Increment, Result, Touch, Write
from kvbus.errors import ClientError
from kvbus_modes.ap.versions.context import Actor, Dot, is_below
from kvbus_modes.ap.versions.record import Sibling, decode_record, encode_record
from kvbus_modes.ap.versions.siblings import EpochLease, merge
from kvbus_modes.ap.versions.typed import FIELD, MEMBER, VALUE, Entry, Share, State, decode, fold, write


class WriteContext(NamedTuple):
    """The properties that the writes of one batch share.

    ``expiry_ms`` is None if they set no TTL. A touch then removes the TTL. ``clock_uncertainty_ms`` is how far the
    node's time, ``wall_ms``, may be ahead of the true time. It is 0 while the time is confirmed.
    """

    lease: EpochLease
    timestamp: int
    wall_ms: int
    expiry_ms: int | None = None
    clock_uncertainty_ms: int = 0
    collection_bytes: int = MAX_COLLECTION_BYTES


type _EntryKey = tuple[bytes, Dot]
"""The name of an entry, and the dot of the write that added it."""


class _OwnVersion(NamedTuple):
    """The version whose removals are repeated.

    ``entries`` holds the entries that it added, and ``surviving`` names those that no other write has removed since.
    """

    dot: Dot
    state: State
    entries: Mapping[bytes, Entry]
    surviving: Sequence[bytes]

    @property
    def is_replaced(self) -> bool:
        return bool(self.entries) and not self.surviving


class _Removal(NamedTuple):
    """The entries that a repeat removes, and the highest timestamp among those that each own entry replaces."""

    entries: Sequence[_EntryKey]
    rivals: Mapping[bytes, int]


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
    is_put = any(isinstance(each, TypedValue) for each in writes)
    # Only the repeat of a put compares the timestamps of members, so an added member saves their space.
    new = {
        name: Entry(context.timestamp if is_put or name[:1] != MEMBER else 0, value)
        for name, value in changed.items()
        if value is not None
    }
    return write(record, state, new, by, context.lease, context.timestamp, context.wall_ms), results


def needs_repeat(each: Write) -> bool:
    """Return whether a write must also apply to the versions that its coordinator lacks."""
    if isinstance(each, Edit):
        return each.is_map or None in each.items.values()
    return not isinstance(each, Increment)


def needs_record(each: Write) -> bool:
    """Return whether a write would be silently lost on a node that knows nothing about the key."""
    if isinstance(each, Edit):
        return None in each.items.values()
    return isinstance(each, Touch) or (isinstance(each, TypedValue) and not each)


def repeat_removals(
    current: bytes,
    reported: bytes,
    first: bytes,
    writes: Sequence[Write],
    results: Sequence[Result],
    context: WriteContext,
) -> tuple[bytes | None, list[Result]]:
    """Apply the removals and the TTL of ``writes`` to the state that replicas have reported.

    Only reported entries and increments are removed, so writes that this node has coordinated in the meantime survive.

    An entry that replaces a removed one must have a higher timestamp. Otherwise concurrent writes of one field could
    remove each other's entries and leave nothing. If its timestamp is not higher, the replacement is written again with
    the lowest timestamp that is. No other entry is written again, because a new dot escapes the removals that have seen
    the first version.

    If another write has removed the replacement in the meantime, only the entries that preceded it are removed.

    Args:
        current: The coordinator's current record.
        reported: The merged records of the replicas, with their values.
        first: The record that :func:`apply_writes` returned.
        writes: The successful writes in that record.
        results: Their results.
        context: The context of the repeat, with the expiry of the first write.

    Returns:
        The new record, or None if there is nothing to repeat, and the corrected results.

    Raises:
        ValueError: A record is malformed.
    """
    sibling, *other_siblings = decode_record(first)
    record = merge(current, reported)
    if other_siblings or _must_keep_expired(record, writes, context):
        # A repeat replaces all siblings, including those that only look expired.
        return None, list(results)
    state, reported_state = fold(record, context.wall_ms), fold(reported, context.wall_ms)
    own = _own_version(sibling, state)
    missed = [key for key in reported_state.entries if key[1] != own.dot and key in state.entries]
    results = [_corrected(*pair, missed, state) for pair in zip(writes, results, strict=True)]
    if any(isinstance(each, TypedValue) for each in writes):
        removal = _removal_by_put(own, missed, reported, state)
        # Increments have no timestamps, so those beside a replaced put may be newer than the put.
        has_missed_increments = not own.is_replaced and _raise_floors(state, reported_state, own.dot)
        if not (removal.entries or has_missed_increments):
            return None, results
        # The TTL of the removed state must not apply to the state that remains.
        local = own.state if own.surviving else fold(current, context.wall_ms)
        if local.exists:
            state.expiry_ms = local.expiry_ms
    else:
        removal = _removal_by_edits(writes, own, missed, reported, state)
        is_touched = state.exists and any(isinstance(each, Touch) for each in writes)
        if not (removal.entries or is_touched):
            return None, results
        if is_touched or context.expiry_ms is not None:
            state.expiry_ms = inf if context.expiry_ms is None else context.expiry_ms
    new = _outranking_entries(own, removal.rivals)
    for key in (*removal.entries, *[(name, own.dot) for name in new]):
        del state.entries[key]
    return write(record, state, new, None, context.lease, context.timestamp, context.wall_ms), results


def _own_version(sibling: Sibling, state: State) -> _OwnVersion:
    written = decode(sibling)
    entries = {name: entry for (name, dot), entry in written.entries.items() if dot == sibling.dot}
    return _OwnVersion(
        sibling.dot, written, entries, [name for name in entries if (name, sibling.dot) in state.entries]
    )


def _removal_by_put(own: _OwnVersion, missed: Sequence[_EntryKey], reported: bytes, state: State) -> _Removal:
    """A put or a delete removes every missed entry. A put that a newer write has replaced removes only older ones."""
    if own.is_replaced:
        return _Removal(_predecessors(reported, own.dot, own.entries, missed), {})
    rivals = dict.fromkeys(own.surviving, max(state.entries[key].timestamp for key in missed)) if missed else {}
    return _Removal(missed, rivals)


def _removal_by_edits(
    writes: Sequence[Write], own: _OwnVersion, missed: Sequence[_EntryKey], reported: bytes, state: State
) -> _Removal:
    """An edit removes the missed entries of the names that it removes and of the fields that it sets.

    An added member replaces nothing, because all entries of a member are equal. A field that a newer write has replaced
    removes only older entries.
    """
    removed = {name for each in writes if isinstance(each, Edit) for name in _edited(each) if name not in own.entries}
    replacing = {name for name in own.surviving if name[:1] == FIELD}
    replaced = {name: entry for name, entry in own.entries.items() if name[:1] == FIELD and name not in replacing}
    entries = [key for key in missed if key[0] in removed or key[0] in replacing]
    entries += [key for key in _predecessors(reported, own.dot, replaced, missed) if key[0] in replaced]
    # The sort leaves the highest timestamp of each field.
    rivals = dict(sorted((key[0], state.entries[key].timestamp) for key in entries if key[0] in replacing))
    return _Removal(entries, rivals)


def _outranking_entries(own: _OwnVersion, rivals: Mapping[bytes, int]) -> dict[bytes, Entry]:
    """Return the entries to write again, because their timestamps are not above those of the entries they replace."""
    return {
        name: Entry(rival + 1, own.entries[name].value)
        for name, rival in rivals.items()
        if rival >= own.entries[name].timestamp
    }


def _predecessors(
    reported: bytes, dot: Dot, replaced: Mapping[bytes, Entry], missed: Sequence[_EntryKey]
) -> list[_EntryKey]:
    """Return those of ``missed`` that were written before the entries ``replaced``, which have the dot ``dot``.

    Such an entry has a lower timestamp, and it is in a sibling that has not removed any of ``replaced``. An added
    member has no timestamp, so it never qualifies.
    """
    if not (replaced and missed):
        return []
    timestamp = min(entry.timestamp for entry in replaced.values())
    older: dict[_EntryKey, Entry] = {}
    for sibling in decode_record(reported):
        entries = decode(sibling).entries
        if not sibling.context.contains(dot) or all((name, dot) in entries for name in replaced):
            older |= entries
    return [key for key in missed if key in older and 0 < older[key].timestamp < timestamp]


def _raise_floors(state: State, reported_state: State, dot: Dot) -> bool:
    """Delete the increments in ``reported_state`` from ``state``, and return whether there were any.

    The coordinator knew all increments of its own actor, so those that remain are newer than the delete. The
    increments below a watermark are deleted as a whole, because one of the states may have merged their shares.
    """
    raised: dict[Actor, Share] = {}
    for actor, (latest, floor) in state.shares.items():
        is_retired = is_below(actor, state.watermarks) or is_below(actor, reported_state.watermarks)
        seen = latest if is_retired else reported_state.shares.get(actor, Share()).latest
        if actor != dot[0] and seen > floor:
            raised[actor] = Share(latest, seen)
    state.shares |= raised
    return bool(raised)


def _corrected(each: Write, result: Result, missed: Sequence[_EntryKey], state: State) -> Result:
    """Return a better estimate of a write's result, given the entries that its coordinator had missed."""
    if isinstance(each, Touch):
        return Result(int(result.number or state.exists))
    if not isinstance(each, Edit):
        return result
    known, edited = {name: None for name, _ in missed}, _edited(each).items()
    added = sum(value is not None and name not in known for name, value in edited)
    removed = sum(value is None and name in known for name, value in edited)
    return Result(0, min(result.added, added), max(result.removed, removed))


def _edited(edit: Edit) -> dict[bytes, bytes | None]:
    kind = FIELD if edit.is_map else MEMBER
    return {kind + name: value for name, value in edit.items.items()}


def _names(typed: TypedValue) -> dict[bytes, bytes | None]:
    members = {MEMBER + member: b"" for member in sorted(typed.members)}
    return {VALUE: typed.value, **members, **{FIELD + name: value for name, value in typed.fields.items()}}
