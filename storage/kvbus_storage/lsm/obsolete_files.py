"""The sweep job, which deletes obsolete files in the worker process.

The job can also recycle an obsolete log segment as the file for the next segment.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from errno import EIO

from kvbus.ports.disk import Disk
from kvbus_storage.disk_space import is_out_of_space
from kvbus_storage.log.commit_log import CommitLog
from kvbus_storage.log.format import segment_name, segment_number
from kvbus_storage.log.segment_file import FILL_STEP_BYTES
from kvbus_storage.lsm.catalog import Catalog, remove_files

# The size limit of a spare, which is a recycled, zeroed file for the next log segment. The limit exists because a spare
# uses disk space, and because flushes wait while it is zeroed. When a segment outgrows its spare, the log preallocates
# further zeros itself.
_MAX_SPARE_BYTES = 64 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class SweepTask:
    """The arguments of a sweep job. ``names`` lists files that neither the manifest nor any reader needs.

    ``spare`` may give the number of a future log segment. If that segment does not exist yet, the last file in
    ``names`` is zeroed and becomes the segment's file, with a size of at most ``spare_bytes``.

    If ``one_by_one`` is true, the directory is fsynced after each deletion. This is slower, but freeing the blocks of
    many files at once would delay the log's fsyncs.
    """

    disk: Disk
    names: Sequence[str]
    spare: int | None
    spare_bytes: int
    one_by_one: bool


class Sweeper:
    """Creates sweep tasks and passes the recycled files to the log.

    ``flushed_segment_bytes`` is the size of the most recently flushed segment, excluding preallocated zeros. It is the
    estimate for the size of future segments.
    """

    def __init__(self, disk: Disk, log: CommitLog, catalog: Catalog) -> None:
        self._disk = disk
        self._log = log
        self._catalog = catalog
        self.flushed_segment_bytes = 0

    def task(self, *, one_by_one: bool, recycles: bool) -> SweepTask:
        """Return a task for all obsolete files. There must be at least one."""
        # Sort log segments last, because only the last file in the list is recycled as the next segment.
        obsolete, self._catalog.obsolete_files = self._catalog.obsolete_files, []
        names = sorted(obsolete, key=lambda name: segment_number(name) or 0)
        return SweepTask(
            disk=self._disk,
            names=names,
            spare=self._log.next_spare if recycles and segment_number(names[-1]) is not None else None,
            spare_bytes=min(self.flushed_segment_bytes, _MAX_SPARE_BYTES) + FILL_STEP_BYTES,
            one_by_one=one_by_one,
        )

    def on_done(self, task: SweepTask, *, recycles_segments: bool) -> None:
        """Handle the result of :func:`sweep`."""
        if not recycles_segments:
            self._log.recycles_segments = False
        elif task.spare is not None:
            self._log.adopt_spare(task.spare)


def sweep(task: SweepTask) -> bool:
    """Delete the files. Return False if the disk does not support recycling, which is only an optimisation.

    Raises:
        OSError: The disk failed.
    """
    recycles_segments = task.spare is None or _make_spare(task.disk, task.names[-1], task.spare, task.spare_bytes)
    for name in task.names:
        remove_files(task.disk, [name])
        if task.one_by_one:
            task.disk.sync_folder()
    return recycles_segments


def _make_spare(disk: Disk, name: str, segment: int, size_bytes: int) -> bool:
    try:
        disk.blank(name, segment_name(segment), size_bytes=size_bytes)
    except FileExistsError, FileNotFoundError:
        # Recycling is no longer possible, which is harmless. Either the segment has been started in the meantime, or an
        # interrupted attempt has already renamed the file.
        pass
    except OSError as error:
        if error.errno == EIO:
            raise
        return is_out_of_space(error)
    disk.sync_folder()
    return True
