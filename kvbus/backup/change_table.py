"""The last change of each key since a backup. Together with the backup's pages, it gives a later state.

Keys arrive in random order, so each insertion into a large index would read and write a page of the file. Changes are
therefore appended first, and merged in key order whenever they have become as large as the table.
"""

from collections.abc import Sequence
from typing import NamedTuple

from kvbus.backup.temporary_database import TemporaryDatabase
from kvbus.core.backup.changes import PUT, TOUCH
from kvbus.core.backup.page import Page

_PAGE_KEYS, _PAGE_BYTES = 2048, 1 << 20
_MIN_MERGE_BYTES, _ROW_BYTES = 8 << 20, 16
_CREATE = (
    "CREATE TABLE changes (key UNIQUE, kind, expiry_ms, value); CREATE TABLE pending (key, kind, expiry_ms, value)"
)
_APPEND = "INSERT INTO pending VALUES (?, ?, ?, ?)"
_USED_BYTES = (
    "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
)
_MERGE = f"""
    INSERT INTO changes SELECT * FROM pending ORDER BY key, rowid ON CONFLICT (key) DO UPDATE SET
        expiry_ms = excluded.expiry_ms,
        kind = CASE excluded.kind WHEN {TOUCH} THEN kind ELSE excluded.kind END,
        value = CASE excluded.kind WHEN {TOUCH} THEN value ELSE excluded.value END
"""
_FIND = "SELECT kind, expiry_ms FROM changes WHERE key = ?"
_SIZES = f"SELECT rowid, length(value) FROM changes WHERE kind = {PUT} ORDER BY rowid"
_PUTS = f"SELECT key, value, expiry_ms FROM changes WHERE rowid > ? AND rowid <= ? AND kind = {PUT}"


class WrittenKeys(NamedTuple):
    """One page of the keys that were written since the backup, as a range of the table's rows."""

    after: int
    last: int


class ChangeTable:
    """A table in a temporary file. Every method raises ``ConfigError`` if that file cannot be used.

    Expired keys are kept, because a later touch may extend their TTLs.
    """

    def __init__(self) -> None:
        self._database = TemporaryDatabase(_CREATE)
        self._pending_bytes = self._merged_bytes = 0

    def add(self, changes: Sequence[tuple[bytes, int, int, bytes]]) -> None:
        """Apply changes in log order. Each has a key, a kind, an expiry time and a value."""
        with self._database.locked() as connection:
            connection.executemany(_APPEND, changes)
        self._pending_bytes += sum(len(key) + len(value) + _ROW_BYTES for key, _, _, value in changes)
        if self._pending_bytes >= max(_MIN_MERGE_BYTES, self._merged_bytes):
            self._merge()

    def _merge(self) -> None:
        with self._database.locked() as connection:
            connection.execute(_MERGE)
            connection.execute("DELETE FROM pending")
            self._pending_bytes, self._merged_bytes = 0, connection.execute(_USED_BYTES).fetchone()[0]

    def correct(self, page: Page) -> Page:
        """Return a backup's page without the keys that were written or deleted since, and with the touches applied."""
        corrected = Page()
        with self._database.locked() as connection:
            for key, value, expiry_ms, revision in page.rows():
                kind, latest_expiry_ms = connection.execute(_FIND, (key,)).fetchone() or (TOUCH, expiry_ms)
                if kind == TOUCH:
                    corrected.add(key, value, latest_expiry_ms, revision)
        return corrected

    def finish(self) -> list[WrittenKeys]:
        """Complete the table, and divide its written keys into pages. Call this before any read."""
        self._merge()
        pages, after, last, keys, size_bytes = list[WrittenKeys](), 0, 0, 0, 0
        with self._database.locked() as connection:
            for last, value_bytes in connection.execute(_SIZES):
                keys, size_bytes = keys + 1, size_bytes + value_bytes
                if keys == _PAGE_KEYS or size_bytes >= _PAGE_BYTES:
                    pages.append(WrittenKeys(after, last))
                    after, keys, size_bytes = last, 0, 0
        return [*pages, WrittenKeys(after, last)] if keys else pages

    def read(self, written: WrittenKeys) -> Page:
        """Return one of the pages that :meth:`finish` has named. Its rows have no revisions."""
        with self._database.locked() as connection:
            keys, values, expiries_ms = zip(*connection.execute(_PUTS, written), strict=True)
        return Page([*keys], [*values], [*expiries_ms], [0] * len(keys))

    def close(self) -> None:
        """Free the temporary file."""
        self._database.close()
