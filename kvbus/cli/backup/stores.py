"""The places that hold backups: a local directory or an S3 bucket."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import mkstemp
from typing import Protocol

from kvbus.errors import ConfigError
from kvbus.system.folders import make_folder, sync_folder

PARTIAL_SUFFIX = ".partial"
"""The suffix of a file that is being written, or that an interrupted backup has left behind."""


class FileStore(Protocol):
    """A flat store of files in named folders. Several threads may use it at once."""

    def write(self, folder: str, name: str, data: bytes) -> None:
        """Create or replace a file atomically. The file is durable after the next :meth:`sync` of its folder."""
        ...

    def sync(self, folder: str) -> None:
        """Make the files that were written to a folder durable."""
        ...

    def read(self, folder: str, name: str) -> bytes:
        """Return a file's content.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        ...

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        """Yield the name of each file in a folder and the Unix time of its last change."""
        ...

    def delete(self, folder: str, name: str) -> None:
        """Delete a file if it exists."""
        ...


class DirectoryStore:
    """A :class:`FileStore` in a local directory. Only the owner can read its files."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def write(self, folder: str, name: str, data: bytes) -> None:
        directory = self._root / folder
        make_folder(directory)
        descriptor, partial = mkstemp(PARTIAL_SUFFIX, ".", directory)
        try:
            with open(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(descriptor)
            os.replace(partial, directory / name)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(directory / name)) from error
        finally:
            Path(partial).unlink(missing_ok=True)

    def sync(self, folder: str) -> None:
        if (self._root / folder).is_dir():
            sync_folder(self._root / folder)

    def read(self, folder: str, name: str) -> bytes:
        return (self._root / folder / name).read_bytes()

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        if not (self._root / folder).is_dir():
            return
        with os.scandir(self._root / folder) as entries:
            for entry in entries:
                try:
                    yield entry.name, entry.stat().st_mtime
                except FileNotFoundError:
                    # Another backup has renamed its partial file in the meantime.
                    continue

    def delete(self, folder: str, name: str) -> None:
        (self._root / folder / name).unlink(missing_ok=True)


def open_store(location: str, environment: Mapping[str, str]) -> FileStore:
    """Return the store at ``location``, which is a path or an ``s3://`` URL.

    Raises:
        ConfigError: The location is invalid, or a setting or the package for S3 is missing.
    """
    if location and "://" not in location:
        _check_directory(Path(location))
        return DirectoryStore(Path(location))
    if not location.startswith("s3://"):
        raise ConfigError(f"{location!r} is not a place for backups; name a directory or s3://BUCKET/PREFIX")
    try:
        from kvbus.cli.backup.bucket_store import BucketStore
    except ImportError as error:
        raise ConfigError("s3:// needs the package obstore; install kvbus with the extra s3: kvbus[s3]") from error
    return BucketStore(location, environment)


def _check_directory(path: Path) -> None:
    if path.is_file():
        raise ConfigError(f"{path} is a file; name a directory for backups, or use kvbus load to read a dump")
    if (path / "node.json").exists() and (path / "STAMP").exists():
        raise ConfigError(f"{path} is the data directory of a node; name a separate directory for backups")
