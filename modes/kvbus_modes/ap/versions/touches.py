"""Changes the expiry of a record's values without creating a version. Source: RECORD.md, "Touches".

A touched sibling keeps its dot and its context, so every write that replaces the original also replaces the touched
copy. A touch therefore cannot undo a delete or conflict with a put.
"""

from kvbus_modes.ap.versions.context import ENTRY_BYTES
from kvbus_modes.ap.versions.record import (
    HEAD_BYTES,
    TOMBSTONE,
    assemble,
    encode_one,
    latest,
    spans,
    timestamp_and_expiry,
)


def touch(record: bytes, expiry_ms: int | None, wall_ms: int, newest: bool = False) -> bytes:
    """Return ``record`` with a new expiry for each sibling whose value a read at ``wall_ms`` returns.

    If two copies of a sibling are merged, the higher timestamp wins, and a tie goes to the later expiry. A touch that
    shortens the expiry therefore adds 1 to the timestamp. Otherwise the old copy would win. None removes the
    expiry, which counts as the longest extension.
    """
    sibling_spans = spans(record)
    visible = [latest(record, sibling_spans)] if newest and sibling_spans else sibling_spans
    siblings = {span.dot: record[span.begin : span.end] for span in sibling_spans}
    for span in visible:
        timestamp, old_expiry_ms = timestamp_and_expiry(record, span.begin)
        if span.flags != TOMBSTONE and old_expiry_ms > wall_ms:
            siblings[span.dot] = encode_one(
                record[span.begin : span.begin + ENTRY_BYTES],
                record[span.context_begin : span.value_begin],
                timestamp + (expiry_ms is not None and expiry_ms < old_expiry_ms),
                expiry_ms,
                record[span.value_begin : span.end],
            )[HEAD_BYTES:]
    return assemble(list(siblings.values()))
