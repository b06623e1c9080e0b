"""The places that hold backups: a local directory or an S3 bucket."""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import mkstemp
from typing import Protocol

from kvbus.backup.bucket_settings import split_bucket_url
from kvbus.errors import ConfigError
from kvbus.system.folders import make_folder, sync_descriptor, sync_folder
from kvbus.system.paths import exists, is_dir, is_file

PARTIAL_SUFFIX = ".partial"
"""The suffix of a file that is being written, or that an interrupted backup has left behind."""
_MISTYPED_URL = re.compile(r"\s*(s3:|(s3[an]|gs|https?|file):/)", re.IGNORECASE)


class FileStore(Protocol):
    """A flat store of files in named folders. Several threads may use it at once."""

    is_versioned: bool
    """Whether the last write showed that the store keeps the data of deleted and replaced files."""

    def write(self, folder: str, name: str, data: bytes) -> None:
        """Create or replace a file atomically. The file is durable after the next :meth:`sync` of its folder."""
        ...

    def sync(self, folder: str) -> None:
        """Make the files that were written to a folder durable."""
        ...

    def read(self, folder: str, name: str, max_bytes: int) -> bytes | None:
        """Return a file's content, or None without reading it if it has more than ``max_bytes``.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        ...

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        """Yield the name of each file in a folder and the Unix time of its last change."""
        ...

    def folders(self, folder: str) -> list[str]:
        """Return the names of the folders in a folder."""
        ...

    def changed_at(self, folder: str, name: str) -> float | None:
        """Return the Unix time of a file's last change, or None if the file does not exist."""
        ...

    def delete(self, folder: str, name: str) -> None:
        """Delete a file if it exists."""
        ...

    def cancel(self) -> None:
        """Stop retrying failed requests, so that the threads that wait for them can exit."""
        ...


class DirectoryStore:
    """A :class:`FileStore` in a local directory. Only the owner can read its files."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.is_versioned = False

    def write(self, folder: str, name: str, data: bytes) -> None:
        directory = self._root / folder
        make_folder(directory)
        descriptor, partial = mkstemp(PARTIAL_SUFFIX, ".", directory)
        try:
            with open(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                sync_descriptor(descriptor)
            os.replace(partial, directory / name)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(directory / name)) from error
        finally:
            Path(partial).unlink(missing_ok=True)

    def sync(self, folder: str) -> None:
        if is_dir(self._root / folder):
            sync_folder(self._root / folder)

    def read(self, folder: str, name: str, max_bytes: int) -> bytes | None:
        with (self._root / folder / name).open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            return file.read(size) if size <= max_bytes else None

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        if not is_dir(self._root / folder):
            return
        with os.scandir(self._root / folder) as entries:
            for entry in entries:
                try:
                    # A link whose target is unavailable is listed, so that its backup does not count as deleted.
                    yield entry.name, entry.stat(follow_symlinks=False).st_mtime
                except FileNotFoundError:
                    # Another backup has renamed its partial file in the meantime.
                    continue

    def folders(self, folder: str) -> list[str]:
        return [name for name, _ in self.files(folder) if is_dir(self._root / folder / name)]

    def changed_at(self, folder: str, name: str) -> float | None:
        try:
            return (self._root / folder / name).lstat().st_mtime
        except FileNotFoundError:
            return None

    def delete(self, folder: str, name: str) -> None:
        (self._root / folder / name).unlink(missing_ok=True)

    def cancel(self) -> None:
        """Do nothing, because this store never retries."""


def is_bucket(location: str) -> bool:
    """Return whether ``location`` is an ``s3://`` URL rather than a path.

    Raises:
        ConfigError: The location is neither a valid URL of a bucket nor a path.
    """
    if location.startswith("s3://"):
        split_bucket_url(location)
        return True
    if not location or "://" in location:
        raise ConfigError("the location is not a place for backups; name a directory or s3://BUCKET/PREFIX")
    if _MISTYPED_URL.match(location):
        raise ConfigError(
            "the location looks like a mistyped URL; write s3://BUCKET/PREFIX, or put ./ before a directory"
        )
    return False


def open_store(location: str, environment: Mapping[str, str]) -> FileStore:
    """Return the store at ``location``, which is a path or an ``s3://`` URL.

    Raises:
        ConfigError: The location is invalid, or a setting or the package for S3 is missing.
    """
    if not is_bucket(location):
        _check_directory(Path(location))
        return DirectoryStore(Path(location))
    try:
        from kvbus.backup.bucket_store import BucketStore
    except ImportError as error:
        raise ConfigError("s3:// needs the package obstore; install kvbus with the extra s3: kvbus[s3]") from error
    return BucketStore(location, environment)


def _check_directory(path: Path) -> None:
    if is_file(path):
        raise ConfigError(f"{path} is a file; name a directory for backups, or use kvbus load to read a dump")
    if exists(path / "node.json") and exists(path / "STAMP"):
        raise ConfigError(f"{path} is the data directory of a node; name a separate directory for backups")
