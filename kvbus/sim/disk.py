"""An in-memory disk that tracks fsyncs and simulates full disks, I/O errors and crashes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from errno import EIO, ENOSPC
from itertools import product
from random import Random

from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.disk import BLANK_NAME
from kvbus.sim.disk_file import MemoryFile, MemoryReadFile

_FULL, _FAILED = "No space left on device", "Input/output error"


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

    def list(self, folder: str = "") -> list[str]:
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
        """Open the file for reading."""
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
        """Return the total size of the files."""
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
