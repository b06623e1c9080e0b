"""The rules of writes in a typed keyspace. All writes of a batch on one key form one version.

The *token* of a typed write is its encoded result instead of a causal context. Clients send no contexts, so this module
sets the column ``contexts``: None marks a write that must also apply to the versions that other replicas report.
"""

from collections.abc import Iterable, Mapping, Sequence

from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Located
from kvbus.core.tick import Effects
from kvbus.core.typed.writes import MAX_COLLECTION_BYTES, Result, Write, decode_write
from kvbus.errors import BadRequest, ClientError
from kvbus_modes.ap.coordinator.replies import Replies
from kvbus_modes.ap.coordinator.sloppy_quorum import no_owner_error
from kvbus_modes.ap.coordinator.write_rules import FRAME_BYTES, Versions, WriteRules
from kvbus_modes.ap.frames import REPLACES, WITH_VALUES
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.context import Context
from kvbus_modes.ap.versions.record import spans
from kvbus_modes.ap.versions.siblings import EpochLease, read
from kvbus_modes.ap.versions.typed_reads import unreadable_state
from kvbus_modes.ap.versions.typed_writes import WriteContext, apply_writes, needs_record, needs_repeat, repeat_removals

_FRAME_ROWS = 256


class TypedRules(WriteRules):
    """Creates the versions of typed writes, and of their repeats."""

    def __init__(self, *, replica: Replica, lease: EpochLease, replies: Replies) -> None:
        super().__init__(replica)
        self._epoch_lease = lease
        self._replies = replies

    def make(
        self,
        located: Located,
        keyspace: Keyspace,
        current: list[bytes | None],
        is_fallback: bool,
        wall_ms: int,
        out: Effects,
    ) -> Versions:
        """Create one version for each key. Operations that fail get an error reply and are left out of the result."""
        columns, keys = located.columns, located.engine_keys
        writes: dict[int, Write] = {}
        for index, value in enumerate(columns.values):
            try:
                write = decode_write(value)
            except ValueError as error:
                self._replies.fail_one(columns, index, BadRequest(f"malformed typed write: {error}"), out)
                continue
            if is_fallback and current[index] is None and needs_record(write):
                self._replies.fail_one(columns, index, no_owner_error(), out)
            else:
                writes[index] = write
                columns.contexts[index] = None if needs_repeat(write) else b""
        versions = Versions(located, [None] * len(keys), [b""] * len(keys), wall_ms, current)
        context = self._context(versions, keyspace.value_bytes or MAX_COLLECTION_BYTES)
        for indices in _by_key(keys, writes):
            results: Sequence[Result | ClientError]
            try:
                record, results = apply_writes(current[indices[0]], [writes[index] for index in indices], context)
            except ValueError as error:
                record, results = None, [unreadable_state(error)] * len(indices)
            for index, result in zip(indices, results, strict=True):
                if isinstance(result, ClientError):
                    self._replies.fail_one(columns, index, result, out)
                else:
                    versions.records[index], versions.tokens[index] = record or b"", result.encode()
        if not all(versions.records):
            versions = versions.select([index for index, record in enumerate(versions.records) if record])
        return versions

    def rows(self, versions: Versions) -> tuple[Versions, Sequence[int]]:
        """Return one row for each key, because all operations on a key have the same record."""
        keys, previous = versions.located.engine_keys, versions.previous
        if len(set(keys)) == len(keys):
            return versions, ()
        last = {key: index for index, key in enumerate(keys)}
        row_of, chosen = {key: row for row, key in enumerate(last)}, list(last.values())
        rows = versions.select(chosen)._replace(previous=previous and [previous[index] for index in chosen])
        return rows, [row_of[key] for key in keys]

    def has_too_many_rows(self, count: int, keyspace: Keyspace) -> bool:
        """Limit the size of the acknowledgement, which may hold a whole record for each row."""
        return count > _FRAME_ROWS or count * keyspace.value_bytes > FRAME_BYTES

    def flags(self, versions: Versions) -> int:
        """Ask for the versions that removals have missed, together with their values."""
        return REPLACES | WITH_VALUES if _may_repeat(versions) else 0

    def counts_while_rebuilding(self, versions: Versions) -> bool:
        return not _may_repeat(versions)

    def repeat(
        self, versions: Versions, extra_siblings: Mapping[bytes, bytes], out: Effects
    ) -> tuple[Sequence[int], Versions] | None:
        """Repeat the removals that have missed reported versions, and correct the results in ``versions``."""
        keys, columns = versions.located.engine_keys, versions.located.columns
        reported = [
            index for index, key in enumerate(keys) if key in extra_siblings and columns.contexts[index] is None
        ]
        context = self._context(versions)
        repeated: dict[int, bytes] = {}
        for indices in _by_key(keys, reported):
            key, first = keys[indices[0]], versions.records[indices[0]]
            (stored,) = self._replica.without_stale([key], self._replica.current_records([key]))
            if stored is None or not Context.from_bytes(read(stored, 0)[1]).contains(spans(first)[0].dot):
                # The local record has been purged since. A version that built on the reported record could reuse a dot.
                continue
            writes = [decode_write(columns.values[index]) for index in indices]
            results = [Result.decode(versions.tokens[index] or b"") for index in indices]
            try:
                record, results = repeat_removals(stored, extra_siblings[key], first, writes, results, context)
            except ValueError:
                # The reported state is unreadable. Reads of the key report that as an error.
                continue
            for index, result in zip(indices, results, strict=True):
                versions.tokens[index] = result.encode()
                if record is not None:
                    repeated[index] = record
        if not repeated:
            return None
        return list(repeated), versions.select(list(repeated))._replace(records=list(repeated.values()), is_repeat=True)

    def _context(self, versions: Versions, collection_bytes: int = MAX_COLLECTION_BYTES) -> WriteContext:
        options, wall_ms = versions.located.columns.options, versions.wall_ms
        expiry_ms = options.expires_at_ms if options.ttl_ms is None else wall_ms + options.ttl_ms
        clock_uncertainty_ms = wall_ms - self._replica.confirmed_ms(wall_ms)
        return WriteContext(
            self._epoch_lease,
            self._replica.timestamp(wall_ms),
            wall_ms,
            expiry_ms,
            clock_uncertainty_ms,
            collection_bytes,
        )


def _may_repeat(versions: Versions) -> bool:
    return None in versions.located.columns.contexts and not versions.is_repeat


def _by_key(keys: Sequence[bytes], indices: Iterable[int]) -> Iterable[list[int]]:
    groups: dict[bytes, list[int]] = {}
    for index in indices:
        groups.setdefault(keys[index], []).append(index)
    return groups.values()
