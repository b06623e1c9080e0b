"""The rules that keep a CP keyspace from repeating revisions, which clients use as fencing tokens."""

REVISION_GAP = 1 << 40
"""The assumed maximum number of revisions that a cluster issues after its last backup."""
_LOSSES_GAP = 64 * REVISION_GAP
"""The revisions that a cluster may have skipped after a backup or a snapshot, in up to 64 decisions about lost data."""


def rev_base_after_loss(rev_base: int, now_ms: int) -> int:
    """Return a ``rev_base`` above every revision that a Raft group may have issued before it lost its log."""
    return max(now_ms * 1000, rev_base + REVISION_GAP)


def next_rev_base(highest: int, taken_at_ms: int, now_ms: int) -> int:
    """Return a ``rev_base`` above every revision that clients may still hold when a backup or a snapshot is restored.

    ``highest`` is the highest revision that is recorded in the backup or in the target keyspace. Clients may hold even
    higher revisions if the same backup was restored before, into a cluster that has since been lost. The result
    therefore also grows by one every microsecond, which is faster than a Raft log grows. It stays below 2^53, so that
    JavaScript clients can represent it exactly.

    The margin for lost data is added to the clock only. If it added up, the clock would need years to overtake an
    earlier restore of which the backup knows nothing.
    """
    return max(now_ms * 1000 + _LOSSES_GAP, highest + REVISION_GAP + max(0, now_ms - taken_at_ms) * 1000)
