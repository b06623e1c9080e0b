"""The rules of writes in a typed keyspace. All writes of a batch on one key form one version.

A removal applies only to the entries and increments that its coordinator knows, and the coordinator may be stale. Every
write except an add or an increment therefore reads its quorum first, and builds on the merged records.

The *token* of a typed write is its encoded result instead of a causal context.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Located
from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.typed.writes import MAX_COLLECTION_BYTES, Result, Write, decode_write
from kvbus.errors import BadRequest, ClientError
from kvbus_modes.ap.coordinator.replies import Replies
from kvbus_modes.ap.coordinator.sloppy_quorum import no_owner_error
from kvbus_modes.ap.coordinator.write_rules import Versions, WriteRules, with_known
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.siblings import EpochLease
from kvbus_modes.ap.versions.typed_reads import unreadable_state
from kvbus_modes.ap.versions.typed_writes import WriteContext, apply_writes, needs_read, needs_record


class TypedRules(WriteRules):
    """Creates the versions of typed writes."""

    def __init__(self, *, replica: Replica, lease: EpochLease, replies: Replies) -> None:
        super().__init__(replica)
        self._epoch_lease = lease
        self._replies = replies

    def make(
        self,
        located: Located,
        keyspace: Keyspace,
        current: list[bytes | None],
        known: Mapping[bytes, bytes],
        is_fallback: bool,
        wall_ms: int,
        out: Effects,
    ) -> Versions:
        """Create one version for each key. Operations that fail get an error reply and are left out of the result.

        ``current`` holds the local records, and ``known`` those that a quorum has returned.
        """
        columns, keys = located.columns, located.engine_keys
        writes: dict[int, Write] = {}
        for index, value in enumerate(columns.values):
            try:
                write = decode_write(value)
            except ValueError as error:
                self._replies.fail_one(columns, index, BadRequest(f"malformed typed write: {error}"), out)
                continue
            if is_fallback and current[index] is None and keys[index] not in known and needs_record(write):
                self._replies.fail_one(columns, index, no_owner_error(), out)
            else:
                writes[index] = write
                # The replicas need not report other versions, as they do for a write without a context.
                columns.contexts[index] = b""
        versions = Versions(located, [None] * len(keys), [b""] * len(keys), wall_ms, current)
        context = self._context(versions, keyspace.value_bytes or MAX_COLLECTION_BYTES)
        for indices in _by_key(keys, writes):
            results: Sequence[Result | ClientError]
            try:
                base = with_known(current[indices[0]], known.get(keys[indices[0]]))
                record, results = apply_writes(base, [writes[index] for index in indices], context)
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

    def _context(self, versions: Versions, collection_bytes: int) -> WriteContext:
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
            options.if_absent,
        )


def must_read_first(columns: RequestColumns) -> bool:
    """Return whether one of the writes must also apply to the versions that only other replicas have."""
    for value in columns.values:
        # A malformed write gets its error when the versions are made.
        with suppress(ValueError):
            if needs_read(decode_write(value)):
                return True
    return False


def _by_key(keys: Sequence[bytes], indices: Iterable[int]) -> Iterable[list[int]]:
    groups: dict[bytes, list[int]] = {}
    for index in indices:
        groups.setdefault(keys[index], []).append(index)
    return groups.values()
