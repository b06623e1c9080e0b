"""Tombstone garbage collection, which removes deleted and expired records from all nodes together.

A tombstone keeps an old value from being resurrected, so it may be removed only when no old value remains anywhere.
Once a record has been deleted or expired for the grace period, all members confirm twice that they have exactly this
record or no record (see :mod:`two_rounds`). Each member then purges the record, unless the record has changed since.

The first owner of a partition starts the collection. Each further owner waits one more grace period and then starts a
collection too, because the first owner may have lost the record. After a node has purged a record, another node that
purges slightly later may send the record back. The record is then collected again.

Source: PEER_PROTOCOL.md, "Tombstone garbage collection".
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from functools import partial
from math import inf

from kvbus.core.merkle import fingerprint
from kvbus.core.tick import Effects
from kvbus_modes.ap.repair.background import Work
from kvbus_modes.ap.repair.two_rounds import COLLECTION_JOB, Fingerprints, Proposal, TwoRounds
from kvbus_modes.ap.versions.expiry import dead_since

_MAX_KEYS = 1 << 16
"""The most keys in one collection. The remaining keys wait for a later one."""


class TombstoneCollector(TwoRounds):
    """Runs the collections that this node initiates, and responds to those of other members."""

    _TASK = COLLECTION_JOB
    _FLAGS = 0
    _ASKED_KEYS = 256

    # The time of the next scan for collectable records in partitions that have no other owner.
    _next_scan_at = -inf

    def status(self) -> dict[str, int]:
        """Return a named gauge for each member that is blocking the collection."""
        return {f"collection_waits_for_{name}": 1 for name in self._context.topology.names(self._waits_for)}

    @property
    def _grace_ms(self) -> float:
        return self._context.tombstone_grace_seconds * 1000

    def _proposal(self, wall_ms: int) -> Proposal | None:
        heads = self._due(wall_ms)
        return self._find(heads) if heads else None

    def _matches(self, key: bytes, record: bytes, expected: int, wall_ms: int) -> bool:
        return fingerprint(key, record) == expected and dead_since(record) <= wall_ms - self._grace_ms

    def _apply(self, fingerprints: Fingerprints, out: Effects) -> None:
        found = {
            key: record
            for key, record in zip(fingerprints, self._replica.present(list(fingerprints)), strict=True)
            if record is not None and fingerprint(key, record) == fingerprints[key]
        }
        count = self._replica.forget(list(found), list(found.values()))
        self._context.metrics.collected_keys_total += count
        out.commit = out.commit or count > 0

    def _idle_work(self, now: float) -> Work | None:
        if now < self._next_scan_at:
            return None
        self._next_scan_at = now + self._context.tombstone_grace_seconds
        return self._update_trees([head for head in sorted(self._replica.changes.written) if self._is_sole_owner(head)])

    def _due(self, wall_ms: int) -> list[tuple[bytes, float]]:
        """Return the key prefix of each partition that may have collectable records, with its cut-off time.

        A record is collectable if it was deleted or expired no later than the cut-off time.
        """
        found: list[tuple[bytes, float]] = []
        for head, first in self._trees.earliest_expiry.items():
            owners = self._owners(head)
            if self._context.me in owners:
                latest = wall_ms - self._grace_ms * (1 + owners.index(self._context.me))
                if first <= latest:
                    found.append((head, latest))
        return found

    def _is_sole_owner(self, head: bytes) -> bool:
        return list(self._owners(head)) == [self._context.me]

    def _update_trees(self, heads: Sequence[bytes]) -> Generator[None, bytes, bytes]:
        """Update the trees of partitions that have no other owner. Anti-entropy does this for all other partitions."""
        for head in heads:
            yield from self._trees.tree(head)
        return b""

    def _find(self, heads: Sequence[tuple[bytes, float]]) -> Proposal:
        found: Fingerprints = {}
        for head, latest in heads:
            if self._is_sole_owner(head):
                yield from self._update_trees([head])
            if len(found) < _MAX_KEYS:
                yield from self._trees.read_with_expiry(head, partial(_choose, found, latest))
        return found


def _choose(found: Fingerprints, latest: float, pairs: Sequence[tuple[bytes, bytes]]) -> None:
    """Add the records that were deleted or expired no later than ``latest`` to ``found``, until it is full."""
    for key, record in pairs:
        if dead_since(record) <= latest and len(found) < _MAX_KEYS:
            found[key] = fingerprint(key, record)
