"""Creation of the records that a coordinator stores for a batch of puts and deletes."""

from __future__ import annotations

from kvbus.core.locator import Located
from kvbus.core.metrics import Metrics
from kvbus.core.tick import Effects
from kvbus.errors import ClientError
from kvbus_modes.ap.coordinator.replies import Replies
from kvbus_modes.ap.coordinator.write_batch import Versions
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.overwrites import overwrite
from kvbus_modes.ap.versions.record import ONE_SIBLING
from kvbus_modes.ap.versions.seals import seal_all, unseal
from kvbus_modes.ap.versions.siblings import EpochLease, coordinate, live_count


class VersionFactory:
    """Assigns each write a dot (its unique identifier), a causal context and a timestamp."""

    def __init__(
        self, *, replica: Replica, lease: EpochLease, replies: Replies, metrics: Metrics, sibling_cap: int
    ) -> None:
        self._replica = replica
        self._epoch_lease = lease
        self._replies = replies
        self._metrics = metrics
        self._sibling_cap = sibling_cap

    def make(self, located: Located, current: list[bytes | None], wall_ms: int, out: Effects) -> Versions:
        """Create a version for each operation.

        Operations that fail get an error reply and are left out of the result.
        """
        columns, keys = located.columns, located.engine_keys
        ttl_ms = columns.options.ttl_ms
        expiry_ms = columns.options.expires_at_ms if ttl_ms is None else wall_ms + ttl_ms
        timestamp = self._replica.timestamp(wall_ms)
        latest_records: dict[bytes, bytes] | None = None
        contexts = columns.contexts
        count = len(keys)
        if count > 1 and len(set(keys)) != count:
            latest_records, contexts = {}, _first_context_per_key(keys, contexts)
        records, tokens, others = overwrite(current, contexts, columns.values, expiry_ms, timestamp, self._epoch_lease)
        assert len(records) == len(tokens) == count, "each write has one record and one token"
        assert others or not records or self._epoch_lease.has_issued(records[-1]), "a dot is outside the epoch lease"
        siblings = self._metrics.siblings
        if len(others) < count:
            siblings.observe(1, count - len(others))
        if not others:
            return Versions(located, seal_all(keys, tokens), records, wall_ms, current)
        confirmed_ms = self._replica.confirmed_ms(wall_ms)
        rejected: dict[int, None] = {}
        if latest_records is not None:
            latest_records.update({key: record for key, record in zip(keys, records, strict=True) if record})
        for index in others:
            stored = current[index] if latest_records is None else latest_records.get(keys[index], current[index])
            try:
                context, value = unseal(keys[index], columns.contexts[index]), columns.values[index]
                records[index], tokens[index] = coordinate(
                    stored, context, value, expiry_ms, timestamp, self._epoch_lease, self._sibling_cap, confirmed_ms
                )
            except ClientError as error:
                rejected[index] = None
                self._replies.fail_one(columns, index, error, out)
            else:
                record = records[index]
                siblings.observe(1 if record.startswith(ONE_SIBLING) else live_count(record, wall_ms))
                if latest_records is not None:
                    latest_records[keys[index]] = records[index]
        versions = Versions(located, seal_all(keys, tokens), records, wall_ms, current)
        if rejected:
            versions = versions.select([index for index in range(len(keys)) if index not in rejected])
        return versions


def _first_context_per_key(keys: list[bytes], contexts: list[bytes | None]) -> list[bytes | None]:
    """Return ``contexts``, but with the empty context for the second and later operations on each key.

    Those operations must build on the record that the key's first operation creates, which the fast path
    (``overwrite``) cannot do. The empty context makes the fast path skip them.
    """
    first = dict(zip(reversed(keys), range(len(keys) - 1, -1, -1), strict=True))
    return [context if first[key] == at else b"" for at, (key, context) in enumerate(zip(keys, contexts, strict=True))]
