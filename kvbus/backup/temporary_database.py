"""A temporary SQLite database, which needs little memory and leaves no file behind after a crash."""

from collections.abc import Generator
from contextlib import contextmanager
from threading import Lock
from typing import TYPE_CHECKING

from kvbus.errors import ConfigError

if TYPE_CHECKING:
    from sqlite3 import Connection


class TemporaryDatabase:
    """A database with the table that the statement ``create`` describes. Several threads may use it."""

    def __init__(self, create: str) -> None:
        # Some builds of Python lack this module, and most restores do not need it.
        try:
            import sqlite3
        except ImportError as error:
            raise ConfigError(
                "this restore needs Python's module sqlite3; use a build of Python that has it"
            ) from error
        self._lock, self._connection = Lock(), sqlite3.connect("", check_same_thread=False)
        self._connection.executescript(f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -16000; {create}")

    @contextmanager
    def locked(self) -> Generator[Connection]:
        """Yield the connection for exclusive use.

        Raises:
            ConfigError: The temporary file cannot be used.
        """
        with self._lock:
            try:
                yield self._connection
            except self._connection.OperationalError as error:
                raise ConfigError(
                    f"the keys do not fit into a temporary file ({error}); set TMPDIR to a directory with space"
                ) from error

    def close(self) -> None:
        """Free the temporary file."""
        with self._lock:
            self._connection.close()
