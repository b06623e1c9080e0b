"""The rule that keeps a restored CP keyspace from repeating revisions, which clients use as fencing tokens."""

REVISION_GAP = 1 << 40
"""The assumed maximum number of revisions that a cluster issues after its last backup."""


def next_rev_base(highest: int, taken_at_ms: int, now_ms: int) -> int:
    """Return a ``rev_base`` above every revision that clients may still hold.

    ``highest`` is the highest revision that is recorded in the backup or in the target keyspace. Clients may hold even
    higher revisions if the same backup was restored before, into a cluster that has since been lost. The result
    therefore also grows by one every microsecond, which is faster than a Raft log grows. It stays below 2^53, so that
    JavaScript clients can represent it exactly.
    """
    return max(now_ms * 1000, highest + REVISION_GAP + max(0, now_ms - taken_at_ms) * 1000)
