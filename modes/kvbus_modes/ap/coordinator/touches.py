"""The rules of a touch, which is an operation that changes a key's TTL, in a keyspace that is not typed.

A touch reads first, because the local replica may have missed a put or a delete. The touch then replicates the merged
record with the new expiry. It creates no new version, so the coordinator does not have to be a replica.
"""

from collections.abc import Mapping
from contextlib import suppress

from kvbus.core.locator import Located
from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import CorruptionError, ReadOnly
from kvbus_modes.ap.coordinator.reads import ReadBatch, Records
from kvbus_modes.ap.coordinator.replies import TOKEN_FIELD, Replies
from kvbus_modes.ap.coordinator.write_rules import Versions, WriteRules
from kvbus_modes.ap.frames import NO_DIGEST
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.seals import seal_all
from kvbus_modes.ap.versions.siblings import read_column
from kvbus_modes.ap.versions.touches import touch


class TouchRules(WriteRules):
    """The write phase of touches on the node ``me``."""

    def __init__(self, replica: Replica, me: NodeIndex) -> None:
        super().__init__(replica)
        self._me = me

    def store(self, rows: Versions, payload: bytes, out: Effects) -> Lsn | None:
        """Merge the records if this node can, because a put or a delete may have arrived since they were read."""
        if rows.located.replicas.mask >> self._me & 1:
            with suppress(ReadOnly, CorruptionError):
                return self._replica.merge_in(rows.located.engine_keys, rows.records, payload, NO_DIGEST, out)[0]
        return None


def touched_versions(located: Located, touched: Mapping[bytes, bytes], wall_ms: int) -> Versions:
    """Return the writes for one replica set's part of the result of :func:`touch_records`."""
    columns, keys = located.columns, located.engine_keys
    # A touch replaces no version, so it must be treated neither as a delete nor as a write without a context.
    columns.values, columns.contexts = [b""] * len(keys), [b""] * len(keys)
    return Versions(located, [None] * len(keys), [touched[key] for key in keys], wall_ms)


def touch_records(
    batch: ReadBatch, records: Records, replies: Replies, now: float, wall_ms: int, out: Effects
) -> tuple[RequestColumns, dict[bytes, bytes]]:
    """Reply to the touches that need no write, because their key has no value or has several values.

    Return the remaining touches, and a mapping from their keys to the records with the new expiry.
    """
    columns, newest = batch.columns, batch.keyspace.conflicts == "newest"
    ttl_ms = columns.options.ttl_ms
    assert columns.options.persist == (ttl_ms is None), "the request parser requires exactly one of them"
    expiry_ms = None if ttl_ms is None else wall_ms + ttl_ms
    values, contexts = read_column(records, wall_ms, newest)
    contexts = seal_all(batch.keys, contexts)
    touched: dict[bytes, bytes] = {}
    for call, key, record, key_values, context in zip(
        columns.calls, batch.keys, records, values, contexts, strict=True
    ):
        call.fields = {"touched": len(key_values) == 1}
        if len(key_values) > 1:
            call.fields |= {"values": key_values, TOKEN_FIELD: context}
        elif record and key_values:
            touched[key] = touch(record, expiry_ms, wall_ms, newest)
    # A degraded read makes the whole touch degraded.
    replies.mark(batch, batch.keyspace, now)
    batch.columns = columns.select([index for index, key_values in enumerate(values) if len(key_values) != 1])
    replies.settle(batch, [None] * len(batch.columns.keys), None, batch.keyspace, now, out)
    return columns.select([index for index, key_values in enumerate(values) if len(key_values) == 1]), touched
