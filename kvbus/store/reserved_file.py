"""A file that holds disk space for one kind of small write, which must succeed even if the disk has no free block."""

from collections.abc import Callable
from contextlib import closing, suppress
from errno import EDQUOT, ENOSPC
from random import Random

from kvbus.ports.disk import Disk

_STEP_BYTES = 64 << 10


class ReservedFile:
    """The file ``name``, whose content is never read. It is fsynced only if ``is_durable`` is true."""

    def __init__(self, disk: Disk, name: str, *, is_durable: bool) -> None:
        self._disk, self._name, self._is_durable = disk, name, is_durable

    def reserve(self, needed_bytes: int) -> bool:
        """Reserve more than ``needed_bytes``, or as much as the disk has. Return whether the disk had enough."""
        size_bytes = (needed_bytes // _STEP_BYTES + 1) * _STEP_BYTES
        # Ignore a failure. A reserve that is too small does no harm until a write needs it, and that write reports the
        # full disk.
        with suppress(OSError):
            if self._name in self._disk.list():
                with closing(self._disk.open(self._name)) as existing:
                    if existing.size >= size_bytes:
                        return True
                self._disk.remove(self._name)
            with closing(self._disk.create(self._name)) as file:
                # Write random bytes, because a compressing file system would allocate no space for zeros.
                file.append(Random(0).randbytes(size_bytes))
                if self._is_durable:
                    file.sync()
            return True
        return False

    def release(self) -> bool:
        """Delete the file, and return whether it existed.

        Raises:
            OSError: The disk is failing.
        """
        if exists := self._name in self._disk.list():
            self._disk.remove(self._name)
        return exists

    def write[Result](self, write: Callable[[], Result]) -> Result:
        """Return the result of ``write``. If the disk is full, release the reserved space and call it again.

        Raises:
            OSError: The disk is failing, or it is full even without the reserve.
        """
        try:
            return write()
        except OSError as error:
            if error.errno not in (ENOSPC, EDQUOT) or not self.release():
                raise
            return write()
