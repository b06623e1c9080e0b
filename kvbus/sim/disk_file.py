"""The files of the in-memory disk, and their possible contents after a power failure."""

from __future__ import annotations

from collections.abc import Iterator
from errno import ENOSPC
from random import Random
from typing import Protocol

from kvbus.errors import CorruptionError

_SECTOR_BYTES = 512


class FileHost(Protocol):
    """The interface that a file needs from its disk."""

    fail_sync: bool
    fail_write: bool
    syncs: int
    writes: int

    def on_step(self) -> None:
        """Report that the disk has changed."""
        ...

    def on_sync(self) -> None:
        """Report an fsync."""
        ...

    def check(self, fails: bool) -> None:
        """Raise an I/O error if ``fails`` is true."""
        ...

    def room_for(self, size: int) -> int:
        """Return how many of ``size`` additional bytes fit on the disk."""
        ...


class MemoryFile:
    """An in-memory implementation of :class:`~kvbus.ports.disk.AppendFile`.

    Bytes after the offset ``synced`` may be lost in a power failure. Reads that overlap the range ``unreadable`` fail.
    """

    def __init__(self, disk: FileHost, fill_step_bytes: int) -> None:
        self._disk = disk
        self._fill_step_bytes = fill_step_bytes
        self.data = bytearray()
        # ``_overwritten`` holds the old contents while ``blank`` has zeroed the file but not yet synced it.
        # ``_blank_bytes`` is the number of zeros that the file held when it was reused.
        self._overwritten = b""
        self._blank_bytes = 0
        self.synced = 0
        self.unreadable = range(0)

    @property
    def offset(self) -> int:
        """Bytes written so far."""
        return len(self.data)

    def append(self, data: bytes) -> None:
        """Append ``data``. If the disk is full, append the part that fits and raise ENOSPC."""
        self._disk.check(self._disk.fail_write)
        written = self._disk.room_for(len(data))
        self.data += data[:written]
        self._disk.writes += 1
        self._disk.on_step()
        if written < len(data):
            raise OSError(ENOSPC, "No space left on device")

    def begin_sync(self) -> None:
        """Raise an I/O error if the disk is set to fail fsyncs.

        The early writeback itself needs no simulation, because a simulated power failure may keep any unsynced byte
        anyway.
        """
        self._disk.check(self._disk.fail_sync)

    def sync(self) -> None:
        """Make all appended bytes durable."""
        self._disk.check(self._disk.fail_sync)
        self.synced = len(self.data)
        self._disk.syncs += 1
        self._disk.on_sync()
        self._disk.on_step()

    def cut_back(self, offset: int) -> None:
        """Durably truncate the file at ``offset``."""
        self._disk.check(self._disk.fail_sync)
        del self.data[offset:]
        self.synced = offset
        self._disk.on_step()

    def shorten(self, size_bytes: int) -> None:
        """Truncate the file to ``size_bytes``, even if the removed bytes were synced."""
        del self.data[size_bytes:]
        self.synced = min(self.synced, size_bytes)

    def blank(self, size_bytes: int) -> None:
        """Durably overwrite the file with zeros. After a crash before the fsync, some sectors keep their old data."""
        del self.data[size_bytes:]
        self._disk.check(self._disk.fail_write or self._disk.fail_sync)
        self._overwritten = bytes(self.data)
        self.data[:] = bytes(len(self.data))
        # A real disk remaps unreadable sectors when they are written.
        self.unreadable = range(0)
        self.synced = 0
        self._disk.on_step()
        self._overwritten = b""
        self.sync()

    def begin(self, fill_step_bytes: int) -> None:
        """Reuse the file from offset 0. Its existing zeros count as preallocated space."""
        self._fill_step_bytes = fill_step_bytes
        self._blank_bytes = len(self.data)
        self.data.clear()
        self.synced = 0

    def close(self, *, keeps_fill: bool = False) -> None:
        """Release the file without syncing."""

    def copy_to(self, disk: FileHost) -> MemoryFile:
        """Return a copy of the file that belongs to ``disk``."""
        copy = MemoryFile(disk, self._fill_step_bytes)
        copy.data[:] = self.data
        copy.synced = self.synced
        copy.unreadable = self.unreadable
        return copy

    def read(self, path: str, offset: int, size: int) -> bytes:
        """Read up to ``size`` bytes at ``offset``. ``path`` is used only in error messages."""
        data = bytes(self.data[offset : offset + size])
        unreadable = self.unreadable
        if data and offset < unreadable.stop and unreadable.start < offset + len(data):
            raise CorruptionError("the disk cannot read it: Input/output error", path, offset)
        return data

    def crash(self, rng: Random) -> bytes:
        """Return random contents that the file could have after a power failure."""
        if self._overwritten:
            return self._half_blank(rng)
        synced, unsynced = bytes(self.data[: self.synced]), bytes(self.data[self.synced :])
        outcome = rng.choice(("dropped", "kept", "torn", "zeroed", "sectors"))
        if outcome == "dropped":
            unsynced = b""
        elif outcome == "torn":
            unsynced = unsynced[: rng.randint(0, len(unsynced))]
        elif outcome == "zeroed":
            unsynced = bytes(len(unsynced))
        elif outcome == "sectors":
            unsynced = self._some_sectors(rng, unsynced)
        fill = rng.choice((0, self._fill_step_bytes and rng.randint(0, 5000)))
        if outcome == "torn" and (fill or self._blank_bytes > len(synced) + len(unsynced)):
            # Round the torn write down to a sector boundary, because preallocated zeros are overwritten in whole
            # sectors.
            whole = (len(synced) + len(unsynced)) // _SECTOR_BYTES * _SECTOR_BYTES
            unsynced = unsynced[: max(0, whole - len(synced))]
        return synced + unsynced + bytes(max(fill, self._blank_bytes - len(synced) - len(unsynced)))

    def remains(self) -> Iterator[bytes]:
        """Yield the possible contents after a power failure: torn at each byte, zeroed, or with one sector missing."""
        if self._overwritten:
            yield self._overwritten
        synced, unsynced = bytes(self.data[: self.synced]), bytes(self.data[self.synced :])
        tails = dict.fromkeys(unsynced[:length] for length in range(len(unsynced) + 1))
        tails[bytes(len(unsynced))] = None
        for start in range(0, len(unsynced), _SECTOR_BYTES):
            lost = unsynced[start : start + _SECTOR_BYTES]
            tails[unsynced[:start] + bytes(len(lost)) + unsynced[start + len(lost) :]] = None
        for tail in tails:
            yield synced + tail

    def _half_blank(self, rng: Random) -> bytes:
        content = bytearray(self._overwritten)
        for start in range(0, len(content), _SECTOR_BYTES):
            if rng.random() < 0.5:
                content[start : start + _SECTOR_BYTES] = bytes(len(content[start : start + _SECTOR_BYTES]))
        return bytes(content)

    def _some_sectors(self, rng: Random, unsynced: bytes) -> bytes:
        content = bytearray(unsynced)
        for start in range(self.synced // _SECTOR_BYTES * _SECTOR_BYTES, len(self.data), _SECTOR_BYTES):
            if rng.random() < 0.5:
                begin, end = max(start - self.synced, 0), min(start + _SECTOR_BYTES - self.synced, len(content))
                content[begin:end] = bytes(end - begin)
        return bytes(content)


class MemoryReadFile:
    """A :class:`~kvbus.ports.disk.ReadFile` over a file in memory."""

    def __init__(self, file: MemoryFile, path: str) -> None:
        self._file = file
        self._path = path
        self.size = len(file.data)

    def read(self, offset: int, size: int) -> bytes:
        """Read up to ``size`` bytes at ``offset``."""
        return self._file.read(self._path, offset, size)

    def close(self) -> None:
        """Release the file."""
