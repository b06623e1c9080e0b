"""The rules that keep a CP keyspace from repeating revisions, which clients use as fencing tokens."""

REVISION_GAP = 1 << 40
"""The assumed maximum number of revisions that a cluster issues after its last backup."""
_LOSSES_GAP = 64 * REVISION_GAP
"""The revisions that a cluster may have skipped after a backup or a snapshot, in up to 64 decisions about lost data."""
_CLOCK_SKEW = 60_000_000
"""A ``rev_base`` that is this little ahead of the clock has just been set by a member whose clock is ahead."""
_COPY_GAP = REVISION_GAP // 64
"""The assumed maximum number of revisions that the originals of copied data directories have issued since."""
_OPEN_TIME_STEP_MS = 24 * 3_600_000
"""An open time is renewed at this age. Its error must stay well below the 13 days of ``REVISION_GAP``."""


def next_open_time(rev_base: int, open_ms: int | None, now_ms: int) -> int | None:
    """Return the *open time* that a running cluster records for a keyspace, or None if it needs none.

    The clock tells two starts of one copy apart only if it is above ``rev_base``. Otherwise the time since the cluster
    was last known to be open does. The recorded time is early, so that a copy also gets ``_COPY_GAP`` from it.
    """
    if open_ms is not None and now_ms < open_ms + _OPEN_TIME_STEP_MS:
        return open_ms
    lead = rev_base - (now_ms * 1000 + _LOSSES_GAP)
    return now_ms - _COPY_GAP // 1000 if lead > (_CLOCK_SKEW if open_ms is None else 0) else None


def rev_base_after_copy(rev_base: int, now_ms: int, open_ms: int | None = None) -> int:
    """Return a ``rev_base`` above every revision that the originals of copied data directories may have issued.

    The originals may have been restored or may have lost data since, so the clock gets the margin of a restore. No
    further gap is added, because a later restore knows nothing of the copies, and must exceed any number of them. A
    ``rev_base`` that is already beyond the clock grows with the time since ``open_ms`` (see :func:`next_open_time`).
    Without that time it gets a gap, and 64 of those fit into the gap of a restore.
    """
    by_clock = now_ms * 1000 + _LOSSES_GAP
    if open_ms is not None and (elapsed := (now_ms - open_ms) * 1000) > -_CLOCK_SKEW:
        return max(by_clock, rev_base + max(elapsed, 1))
    return max(by_clock, rev_base + 1) if rev_base < by_clock + _CLOCK_SKEW else rev_base + _COPY_GAP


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
