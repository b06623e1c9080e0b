"""A model of Linux's page cache around real files. The files are the cache, and the model holds the disk's bytes."""

import os
import sys
from collections import defaultdict
from errno import EIO, ENOSPC
from pathlib import Path

PAGE_BYTES = 4096


class PageCache:
    """After a failed fsync, the dirty pages are clean and readable, but the disk does not have them.

    Attributes:
        failing: The next fsync of a file whose name starts with this text fails.
        is_full: Whether every write fails, even an overwrite, as on a full copy-on-write file system.
        on_step: Called after every write, fsync and eviction.
    """

    def __init__(self, monkeypatch, folder):
        self.folder, self.failing, self.is_full, self.on_step = folder, None, False, lambda: None
        self.written_bytes = 0
        self._stored, self._dirty = defaultdict(bytearray), defaultdict(set)
        # These descriptors keep the file system from reusing an inode number.
        self._descriptors = {}
        self._pwrite = os.pwrite
        monkeypatch.setattr(os, "pwrite", self._write)
        monkeypatch.setattr(os, "posix_fadvise", self._evict, raising=False)
        monkeypatch.setattr("kvbus.runtime.disk.os_disk._sync_data", self._sync)
        monkeypatch.setattr("kvbus.runtime.disk.os_disk.sync_descriptor", self._sync)

    def after_reboot(self):
        """Return the files that remain after a power failure."""
        sizes = {path: path.stat().st_size for path in self.folder.iterdir()}
        return {
            path.name: bytes(self._stored[path.stat().st_ino][:size].ljust(size, b"\0")) for path, size in sizes.items()
        }

    def close(self):
        for descriptor in self._descriptors.values():
            os.close(descriptor)

    def _inode(self, descriptor):
        inode = os.fstat(descriptor).st_ino
        if inode not in self._descriptors:
            self._descriptors[inode] = os.open(f"/proc/self/fd/{descriptor}", os.O_RDWR)
        return inode

    def _write(self, descriptor, data, offset):
        if self.is_full:
            raise OSError(ENOSPC, "No space left on device")
        self._dirty[self._inode(descriptor)].update(range(offset - offset % PAGE_BYTES, offset + len(data), PAGE_BYTES))
        self.written_bytes += (written := self._pwrite(descriptor, data, offset))
        self.on_step()
        return written

    def _sync(self, descriptor):
        inode = self._inode(descriptor)
        dirty, stored = self._dirty.pop(inode, ()), self._stored[inode]
        if self.failing and Path(f"/proc/self/fd/{descriptor}").readlink().name.startswith(self.failing):
            self.failing = None
            raise OSError(EIO, "Input/output error")
        for start in dirty:
            stored += bytes(max(0, start + PAGE_BYTES - len(stored)))
            page = os.pread(self._descriptors[inode], PAGE_BYTES, start)
            stored[start : start + len(page)] = page
        self.on_step()

    def _evict(self, descriptor, offset, size, advice):
        inode, end = self._inode(descriptor), min(offset + (size or sys.maxsize), os.fstat(descriptor).st_size)
        for start in range(offset, end, PAGE_BYTES):
            if start not in self._dirty[inode]:
                length = min(PAGE_BYTES, end - start)
                page = self._stored[inode][start : start + length].ljust(length, b"\0")
                self._pwrite(self._descriptors[inode], page, start)
        self.on_step()
