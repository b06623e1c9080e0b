"""The rules that keep a CP keyspace from repeating revisions, which clients use as fencing tokens."""

REVISION_GAP = 1 << 40
"""The assumed maximum number of revisions that a cluster issues after its last backup."""
_LOSSES_GAP = 64 * REVISION_GAP
"""The revisions that a cluster may have skipped after a backup or a snapshot, in up to 64 decisions about lost data."""
_CLOCK_SKEW = 60_000_000
"""A ``rev_base`` that is this little ahead of the clock has just been set by a member whose clock is ahead."""


def rev_base_after_copy(rev_base: int, now_ms: int) -> int:
    """Return a ``rev_base`` above every revision that the originals of copied data directories may have issued.

    The originals may have been restored or may have lost data since, so the clock gets the margin of a restore. No
    further gap is added, because a later restore knows nothing of the copies, and must exceed any number of them. Only
    a ``rev_base`` that is already beyond the clock needs a gap, and 64 of those fit into the gap of a restore.
    """
    by_clock = now_ms * 1000 + _LOSSES_GAP
    return max(by_clock, rev_base + 1) if rev_base < by_clock + _CLOCK_SKEW else rev_base + REVISION_GAP // 64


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
