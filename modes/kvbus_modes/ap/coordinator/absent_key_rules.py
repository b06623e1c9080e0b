"""The rules of a put with ``if_absent`` in a keyspace that is not typed.

The put reads its quorum first, and fails if the key has a value. That read can miss a concurrent put, which the new
value would replace if the last write wins. The new version is therefore *backdated*, so that the other put is later.
It needs no timestamp to win against the tombstones that the read has found, because its context covers them.

A key without a record may still have a tombstone on a replica that has not collected it yet. Such a tombstone is a
grace period old, and a node that has been rolled back discards versions of half that age. A version is backdated by a
quarter of the period to stay clear of both, or to the key's last write if that is earlier.
"""

from collections.abc import Mapping

from kvbus.core.keyspace import Keyspace
from kvbus.core.locator import Located
from kvbus.core.tick import Effects
from kvbus.errors import ClientError, Conflict, TooManySiblings
from kvbus_modes.ap.coordinator.dependencies import LocalData
from kvbus_modes.ap.coordinator.replies import Replies
from kvbus_modes.ap.coordinator.write_rules import Versions, WriteRules, with_known
from kvbus_modes.ap.versions.expiry import write_times
from kvbus_modes.ap.versions.seals import seal_all
from kvbus_modes.ap.versions.siblings import LOGICAL_BITS, coordinate, read
from kvbus_modes.ap.versions.typed_writes import KEY_EXISTS


class AbsentKeyRules(WriteRules):
    """Creates the versions of puts with ``if_absent``."""

    def __init__(self, local: LocalData, replies: Replies, sibling_cap: int, tombstone_grace_seconds: float) -> None:
        super().__init__(local.replica)
        self._epoch_lease, self._replies, self._sibling_cap = local.lease, replies, sibling_cap
        self._backdating_ms = int(tombstone_grace_seconds * 1000 / 4)

    def make(
        self,
        located: Located,
        keyspace: Keyspace,
        current: list[bytes | None],
        known: Mapping[bytes, bytes],
        wall_ms: int,
        out: Effects,
    ) -> Versions:
        """Create a version for each key without a value. The other puts get an error reply and are left out.

        ``current`` holds the local records, and ``known`` those that a quorum has returned.
        """
        columns, keys = located.columns, located.engine_keys
        ttl_ms = columns.options.ttl_ms
        expiry_ms = columns.options.expires_at_ms if ttl_ms is None else wall_ms + ttl_ms
        # The put must not be repeated to replace the versions that replicas report, as one without a context is.
        columns.contexts = [b""] * len(keys)
        records, created = [b""] * len(keys), dict[bytes, int]()
        tokens: list[bytes | None] = [None] * len(keys)
        for index, (key, value) in enumerate(zip(keys, columns.values, strict=True)):
            try:
                base = with_known(current[index], known.get(key))
                if key in created or (base and read(base, wall_ms, keyspace.conflicts == "newest")[0]):
                    raise Conflict(KEY_EXISTS)
                written_ms = min([max(0, wall_ms - self._backdating_ms), *write_times([base] if base else [])])
                records[index], tokens[index] = coordinate(
                    base, None, value, expiry_ms, written_ms << LOGICAL_BITS, self._epoch_lease, self._sibling_cap
                )
                created[key] = index
            except ClientError as error:
                self._replies.fail_one(columns, index, error, out)
            except ValueError as error:
                self._replies.fail_one(columns, index, TooManySiblings(str(error)), out)
        return Versions(located, seal_all(keys, tokens), records, wall_ms, current).select([*created.values()])
