"""Extends the archive of one history with the changes that the leaders report. Source: FORMAT.md, "Archive".

All lasting state is in the last object. A process that is killed therefore loses nothing, as long as the nodes still
have the changes that follow that object.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from kvbus.backup.archive import STEP_BACK_MS, Archive, ChangeObject
from kvbus.backup.chains import continued_until_ms, read_chains
from kvbus.backup.change_reader import GroupChanges, read_changes
from kvbus.backup.manifest import Cut, Manifest
from kvbus.backup.steps import Procedure, blocking
from kvbus.core.backup.changes import Positions, covers
from kvbus.errors import NoQuorum

_OBJECT_BYTES = 4 << 20
_IDLE_MS = 60_000
"""The time between the objects of a keyspace without writes, which hold only marks."""
_READS_PER_ROUND = 16
"""A keyspace with a backlog pauses after this many reads, so that the other keyspaces are archived meanwhile."""


def empty_run(keyspace: str, positions: Positions, time_ms: int) -> ChangeObject:
    """Return the state of a run that begins at ``positions``, as an object without changes."""
    return ChangeObject(
        keyspace=keyspace,
        run_start=positions,
        run_start_ms=time_ms,
        before=positions,
        after=positions,
        marks_ms=dict.fromkeys(positions, 0),
        pages=(),
    )


def no_leader(keyspace: str) -> NoQuorum:
    """Return the error for a read of a keyspace's changes that has reached none of its Raft groups."""
    return NoQuorum(f"no leader has returned the changes of {keyspace} in time; check the network, and run kvbus check")


class Archiver:
    """Writes the objects that follow ``last``, which is complete up to ``to_ms``. Their order exceeds ``order``.

    Attributes:
        to_ms: The time up to which the stored objects are complete.
        has_base: Whether :meth:`check_base` has found a backup that the current run continues.
    """

    def __init__(self, archive: Archive, origin: tuple[int, ...], last: ChangeObject, to_ms: int, order: int) -> None:
        self._archive, self.origin = archive, origin
        self._order = self._now_ms = order
        self._continue_after(last, to_ms)
        self.has_base = False

    def _continue_after(self, last: ChangeObject, to_ms: int) -> None:
        self._last, self.to_ms = replace(last, pages=()), to_ms
        self._positions, self._marks_ms = dict(last.after), dict(last.marks_ms)
        self._pages: list[tuple[int, bytes]] = []
        self._size_bytes = 0

    def extend(self, nodes: Sequence[str], now_ms: int) -> Procedure[bool]:
        """Archive the changes of all groups that have a leader, and return whether a backlog is left.

        Raises:
            HistoryLost: The history no longer continues at the archive's end.
            NoQuorum: No leader answers.
        """
        self._now_ms, finished, has_backlog = now_ms, set[int](), True
        yield from self._write_if_full()
        for _ in range(_READS_PER_ROUND):
            archived_ms = self.to_ms if self.has_base else 0
            changes = yield from read_changes(self._last.keyspace, self.origin, self._positions, nodes, archived_ms)
            if not changes:
                raise no_leader(self._last.keyspace)
            yield from self._add(changes)
            finished.update(group for group, each in changes.items() if not each.has_more)
            if not (has_backlog := not finished.issuperset(changes)):
                break
        if self._pages or self._reached_ms >= self.to_ms + _IDLE_MS:
            yield from self._write()
        return has_backlog

    def flush(self) -> Procedure[None]:
        """Store all changes and marks that have been read."""
        if self._pages or self._reached_ms > self.to_ms:
            yield from self._write()

    def check_base(self, manifests: Sequence[Manifest], now_ms: int) -> Procedure[None]:
        """Find out whether a restore from the newest of these backups can reach the end of the archive.

        A backup that is degraded, or dated after ``now_ms``, the cluster's time, does not count.
        """
        archive, last, to_ms = self._archive, self._last, self.to_ms
        history = Cut(self.origin, last.after).history
        bases = [
            (backup.cut.positions, each.ended_at_ms)
            for each in manifests
            if (backup := each.keyspaces.get(last.keyspace))
            and backup.cut
            and not backup.is_degraded
            and backup.cut.history == history
            and each.ended_at_ms <= max(now_ms, self._now_ms) + STEP_BACK_MS
        ]
        if not (bases and covers(bases[-1][0], last.run_start) and last.run_start_ms <= bases[-1][1]):
            self.has_base = False
            return
        # An object of this run may have been deleted, and only a later backup can pass that gap.
        chains = yield from blocking(lambda: read_chains(archive, archive.names()))
        # A new run may have begun during that read.
        is_same_run = self._last.run_start_ms == last.run_start_ms
        self.has_base = is_same_run and continued_until_ms(chains, *bases[-1]) >= to_ms

    @property
    def _reached_ms(self) -> int:
        return min(self._marks_ms.values())

    def _add(self, changes: Mapping[int, GroupChanges]) -> Procedure[None]:
        self._now_ms = max([self._now_ms, *(each.time_ms for each in changes.values())])
        for group, each in changes.items():
            if 0 < each.time_ms < max(self.to_ms, self._marks_ms[group]) - STEP_BACK_MS:
                # The same times will occur again. Only a restore from a later backup can tell them apart.
                yield from self.flush()
                self._continue_after(empty_run(self._last.keyspace, self._positions, each.time_ms), each.time_ms)
                self.has_base = False
                yield from self._write()
            self._positions[group], self._marks_ms[group] = each.position, max(self._marks_ms[group], each.mark_ms)
            if each.page:
                self._pages.append((group, each.page))
                self._size_bytes += len(each.page)
                yield from self._write_if_full()

    def _write_if_full(self) -> Procedure[None]:
        if self._size_bytes >= _OBJECT_BYTES:
            yield from self._write()

    def _write(self) -> Procedure[None]:
        """Store the next object. If that fails, its changes stay for the next attempt."""
        changes = replace(
            self._last, before=self._last.after, after=self._positions, marks_ms=self._marks_ms, pages=self._pages
        )
        self._order, to_ms = max(self._order + 1, self._now_ms), max(self.to_ms, self._reached_ms)
        yield from blocking(lambda: self._archive.write(self._order, self.to_ms, to_ms, changes))
        self._continue_after(changes, to_ms)
