"""An in-memory disk that tracks fsyncs and simulates full disks, I/O errors and crashes."""

import builtins
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from errno import EIO, ENOSPC
from itertools import product
from random import Random

from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.disk import BLANK_NAME

_FULL, _FAILED = "No space left on device", "Input/output error"
_SECTOR_BYTES = 512


class PowerCut(BaseException):
    """Raised by an ``on_step`` callback to crash the process in the middle of a disk operation."""


class MemoryDisk:
    """An in-memory implementation of :class:`~kvbus.ports.disk.Disk`.

    The creation or removal of a file is durable once its directory has been synced. Until then, a power failure may
    leave either state.

    Attributes:
        capacity_bytes: A limit that a node notices only when a write fails, like a quota. None means unlimited.
        size_bytes: The size of the disk, from which it reports its free space. None means unlimited.
        fail_sync: Whether fsyncs fail.
        fail_write: Whether writes fail.
        on_step: Called after every change, so that a test can take crash images.
        on_sync: Called at every fsync.
    """

    def __init__(self) -> None:
        self.files: dict[str, MemoryFile] = {}
        # The directory entries as of the last directory fsync. A file that was renamed since then may have both its old
        # and its new name after a power failure.
        self._durable_files: dict[str, MemoryFile] = {}
        self.capacity_bytes: int | None = None
        self.size_bytes: int | None = None
        self.stamped = ""
        self.fail_sync = False
        self.fail_write = False
        self.syncs = 0
        self.writes = 0
        self.on_step: Callable[[], None] = lambda: None
        self.on_sync: Callable[[], None] = lambda: None

    def stamp(self) -> str:
        """Return ``stamped``, the identifier by which a node detects a copied directory. A crash does not change it."""
        return self.stamped

    def restamp(self) -> str:
        """Return ``stamped`` unchanged. Unlike a real disk, this one gets a new stamp only when a test sets it."""
        return self.stamped

    def list(self, folder: str = "") -> builtins.list[str]:
        """Return the sorted names of the files in ``folder``."""
        prefix = f"{folder}/" if folder else ""
        return sorted(
            path[len(prefix) :] for path in self.files if path.startswith(prefix) and "/" not in path[len(prefix) :]
        )

    def read(self, path: str, offset: int = 0, size: int = -1) -> bytes:
        """Read ``size`` bytes at ``offset``. A size of -1 reads to the end of the file."""
        file = self._lookup(path)
        return file.read(path, offset, len(file.data) if size < 0 else size)

    def open(self, path: str) -> MemoryReadFile:
        return MemoryReadFile(self._lookup(path), path)

    def create(self, path: str, *, fill_step_bytes: int = 0) -> MemoryFile:
        """Create a file for appending."""
        if path in self.files:
            raise FileExistsError(path)
        self.check(self.fail_write)
        self.files[path] = file = MemoryFile(self, fill_step_bytes)
        self.on_step()
        return file

    def blank(self, path: str, target: str, *, size_bytes: int) -> None:
        """Overwrite the file with zeros and rename it to ``target``."""
        self.check(self.fail_write)
        file = self._lookup(path)
        self.files.pop(BLANK_NAME, None)
        self.files[BLANK_NAME] = file
        del self.files[path]
        self.on_step()
        try:
            if any(other is file for name, other in self.files.items() if name != BLANK_NAME):
                raise FileExistsError(path)
            file.blank(size_bytes)
            if target in self.files:
                raise FileExistsError(target)
            self.files[target] = file
            self.on_step()
        finally:
            self.files.pop(BLANK_NAME, None)
        self.on_step()

    def reuse(self, path: str, *, fill_step_bytes: int) -> MemoryFile:
        """Open a blank file for appending."""
        file = self._lookup(path)
        file.begin(fill_step_bytes)
        return file

    def replace(self, path: str, data: bytes) -> None:
        """Atomically and durably replace the contents of ``path`` with ``data``."""
        self.check(self.fail_write or self.fail_sync)
        written = self.room_for(len(data))
        temporary = self.files[path + ".tmp"] = MemoryFile(self, 0)
        temporary.data[:] = data[:written]
        self.on_step()
        if written < len(data):
            del self.files[path + ".tmp"]
            raise OSError(ENOSPC, _FULL)
        temporary.synced = len(data)
        self.on_step()
        self.files[path] = self.files.pop(path + ".tmp")
        self.on_step()
        self._make_names_durable(path, path + ".tmp")

    def sync(self, path: str) -> None:
        """Fsync the file, including data that another process wrote."""
        self._lookup(path).sync()

    def sync_folder(self, folder: str = "") -> None:
        """Make the directory entries of ``folder`` durable."""
        self.check(self.fail_sync)
        prefix = f"{folder}/" if folder else ""
        names = [path for path in {**self.files, **self._durable_files} if path.startswith(prefix)]
        self._make_names_durable(*(path for path in names if "/" not in path[len(prefix) :]))

    def remove(self, path: str) -> None:
        """Remove the file in two steps, so that a crash can interrupt the removal.

        The first step truncates the file to half its size.
        """
        self.check(self.fail_write)
        file = self._lookup(path)
        if sum(other is file for other in self.files.values()) == 1:
            file.shorten(len(file.data) // 2)
            self.on_step()
        del self.files[path]
        self.on_step()

    def check(self, fails: bool) -> None:
        """Raise an I/O error if ``fails`` is true."""
        if fails:
            raise OSError(EIO, _FAILED)

    def room_for(self, size: int) -> int:
        """Return how many of ``size`` additional bytes fit on the disk."""
        for limit in (self.capacity_bytes, self.size_bytes):
            if limit is not None:
                size = max(min(size, limit - self.used_bytes()), 0)
        return size

    def used_bytes(self) -> int:
        return sum(len(file.data) for file in self.files.values())

    def free_bytes(self) -> int | None:
        """Return the free space, or None if the disk has no ``size_bytes``."""
        return None if self.size_bytes is None else max(self.size_bytes - self.used_bytes(), 0)

    def crash(self, rng: Random) -> MemoryDisk:
        """Return a random disk image after a power failure.

        Only synced data and directory entries are sure to survive.
        """
        names = {**self._durable_files, **self.files}
        survivors: dict[str, MemoryFile] = {}
        for path in names:
            before, now = self._durable_files.get(path), self.files.get(path)
            file = now if before is now else rng.choice((before, now))
            if file is not None:
                survivors[path] = file
        return self._clone({path: file.crash(rng) for path, file in survivors.items()})

    def images(self) -> Iterator[MemoryDisk]:
        """Yield the possible disk images after a power failure.

        There is one image for each combination of the file contents that :meth:`MemoryFile.remains` yields.
        """
        choices: list[list[tuple[str, bytes | None]]] = []
        for path in {**self._durable_files, **self.files}:
            before, now = self._durable_files.get(path), self.files.get(path)
            files = [now] if before is now else [before, now]
            contents = [content for file in files for content in ([None] if file is None else file.remains())]
            choices.append([(path, content) for content in contents])
        for combination in product(*choices):
            yield self._clone({path: content for path, content in combination if content is not None})

    def break_off(self, steps: int, act: Callable[[], object]) -> bool:
        """Run ``act``, and simulate a crash after ``steps`` disk changes. Return True if ``act`` was interrupted."""
        remaining = steps

        def count_down() -> None:
            nonlocal remaining
            remaining -= 1
            if remaining == 0:
                raise PowerCut

        if steps:
            self.on_step = count_down
            with suppress(PowerCut, OSError, ReadOnly, CorruptionError):
                act()
            self.on_step = lambda: None
        return steps > 0 and remaining <= 0

    def kill(self) -> MemoryDisk:
        """Return the disk image after a process crash. All writes survive, but unsynced data are still not durable."""
        image = self._clone({path: bytes(file.data) for path, file in self.files.items()})
        for path, file in self.files.items():
            image.files[path].synced = file.synced
            image.files[path].unreadable = file.unreadable
        image.capacity_bytes = self.capacity_bytes
        image._durable_files = {
            path: image.files[path] if self.files.get(path) is file else file.copy_to(image)
            for path, file in self._durable_files.items()
        }
        return image

    def _lookup(self, path: str) -> MemoryFile:
        if path not in self.files:
            raise FileNotFoundError(path)
        return self.files[path]

    def _make_names_durable(self, *paths: str) -> None:
        self.on_sync()
        for path in paths:
            if path in self.files:
                self._durable_files[path] = self.files[path]
            else:
                self._durable_files.pop(path, None)
        self.on_step()

    def _clone(self, contents: Mapping[str, bytes]) -> MemoryDisk:
        image = MemoryDisk()
        image.stamped, image.size_bytes = self.stamped, self.size_bytes
        for path, content in contents.items():
            image.files[path] = copy = MemoryFile(image, 0)
            copy.data[:] = content
            copy.synced = len(content)
        image._durable_files = dict(image.files)
        return image


class MemoryFile:
    """An in-memory implementation of :class:`~kvbus.ports.disk.AppendFile`.

    Bytes after the offset ``synced`` may be lost in a power failure. Reads that overlap the range ``unreadable`` fail.
    """

    def __init__(self, disk: MemoryDisk, fill_step_bytes: int) -> None:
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
            raise OSError(ENOSPC, _FULL)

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

    def copy_to(self, disk: MemoryDisk) -> MemoryFile:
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
