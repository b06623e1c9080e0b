"""The last change of each key since a backup. Together with the backup's pages, it gives a later state."""

from collections.abc import Iterable
from typing import NamedTuple

from kvbus.backup.temporary_database import TemporaryDatabase
from kvbus.core.backup.changes import PUT, TOUCH
from kvbus.core.backup.page import Page

_PAGE_KEYS, _PAGE_BYTES = 2048, 1 << 20
_CREATE = "CREATE TABLE changes (key UNIQUE, kind, expiry_ms, value)"
_UPSERT = f"""
    INSERT INTO changes VALUES (?, ?, ?, ?) ON CONFLICT (key) DO UPDATE SET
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

    def add(self, changes: Iterable[tuple[bytes, int, int, bytes]]) -> None:
        """Apply changes in log order. Each has a key, a kind, an expiry time and a value."""
        with self._database.locked() as connection:
            connection.executemany(_UPSERT, changes)

    def correct(self, page: Page) -> Page:
        """Return a backup's page without the keys that were written or deleted since, and with the touches applied."""
        corrected = Page()
        with self._database.locked() as connection:
            for key, value, expiry_ms, revision in page.rows():
                kind, latest_expiry_ms = connection.execute(_FIND, (key,)).fetchone() or (TOUCH, expiry_ms)
                if kind == TOUCH:
                    corrected.add(key, value, latest_expiry_ms, revision)
        return corrected

    def pages(self) -> list[WrittenKeys]:
        """Divide the written keys into pages."""
        pages, after, last, keys, size_bytes = list[WrittenKeys](), 0, 0, 0, 0
        with self._database.locked() as connection:
            for last, value_bytes in connection.execute(_SIZES):
                keys, size_bytes = keys + 1, size_bytes + value_bytes
                if keys == _PAGE_KEYS or size_bytes >= _PAGE_BYTES:
                    pages.append(WrittenKeys(after, last))
                    after, keys, size_bytes = last, 0, 0
        return [*pages, WrittenKeys(after, last)] if keys else pages

    def read(self, written: WrittenKeys) -> Page:
        """Return one of the :meth:`pages`. Its rows have no revisions."""
        page = Page()
        with self._database.locked() as connection:
            for key, value, expiry_ms in connection.execute(_PUTS, written):
                page.add(key, value, expiry_ms)
        return page

    def close(self) -> None:
        """Free the temporary file."""
        self._database.close()
