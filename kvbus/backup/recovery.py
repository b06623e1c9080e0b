"""Recovery to a point in time: brings one keyspace of a backup forward through the archive and the live history."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from kvbus.backup.archive import STEP_BACK_MS, Archive, ObjectName, spans_of
from kvbus.backup.change_reader import read_changes
from kvbus.backup.change_table import ChangeTable
from kvbus.backup.fold import END, Fold
from kvbus.backup.manifest import Cut, Manifest
from kvbus.backup.repository import CorruptBackup
from kvbus.backup.steps import Procedure, Sleep, blocking
from kvbus.backup.stores import FileStore
from kvbus.backup.survey import Survey
from kvbus.backup.targets import Recovered, Target, is_own_cluster
from kvbus.core.backup.changes import ChangePage, covers
from kvbus.core.backup.selection import KeySelection
from kvbus.errors import ConfigError, HistoryLost
from kvbus.system.time_text import utc_text

_LIVE_ATTEMPTS, _LIVE_PAUSE_SECONDS = 20, 0.5
"""The live history is read for long enough to outlast an election, and the difference between two clocks."""


class UnreachableTime(ConfigError):
    """The changes of a keyspace do not reach the requested time. ``latest_ms`` is the time that they reach, or 0."""

    def __init__(self, message: str, latest_ms: int) -> None:
        super().__init__(message)
        self.latest_ms = latest_ms


class AmbiguousTime(ConfigError):
    """The requested time has occurred twice in the cluster."""


def archived_until_ms(store: FileStore, base: Manifest, keyspace: str) -> int:
    """Return the end of the archive that continues a keyspace of a backup, or 0 if it has nothing later.

    This is not the end of the first unbroken period, because a missing object must not shorten a restore unnoticed.
    """
    cut = base.keyspaces[keyspace].cut
    spans = spans_of(Archive(store, cut.history).names()) if cut else []
    return spans[-1][1] if spans and spans[-1][1] > base.ended_at_ms else 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Recovery:
    """Brings the keys in ``selection`` forward from the backup ``base``.

    Attributes:
        manifests: All backups in ``store``, in their order.
        survey: The target cluster. If it has taken the backup, its history continues the archive.
    """

    store: FileStore
    base: Manifest
    manifests: Sequence[Manifest]
    survey: Survey
    selection: KeySelection

    def run(
        self, target: Target, until_ms: float, table: ChangeTable, progress: Callable[[int, int], None]
    ) -> Procedure[Target]:
        """Return ``target`` with the state just before ``until_ms``, which may be ``END``. ``table`` gets the changes.

        Raises:
            UnreachableTime: A change before that time may be missing.
            AmbiguousTime: The cluster's time has gone back.
        """
        backup, cut = target.backup, target.backup.cut
        assert cut is not None, "the caller refuses a backup without a history"
        fold, archive = Fold(cut, until_ms, self.selection, table), Archive(self.store, cut.history)
        end_ms = yield from blocking(partial(archived_until_ms, self.store, self.base, target.source))
        next_backup = self._next_backup(target.source, cut)
        # An object that was written before the backup began has no later change.
        first_order = self.base.taken_at_ms - STEP_BACK_MS
        names = yield from blocking(lambda: sorted(name for name in archive.names() if name.order >= first_order))
        damaged: dict[ObjectName, CorruptBackup] = {}
        objects, has_last_object = archive.read_all(names), False
        for number in range(len(names)):
            if next_backup and fold.reached_ms >= until_ms and covers(fold.positions, next_backup[0].positions):
                break
            progress(number, len(names))
            name, changes = yield from blocking(objects.__next__)
            if isinstance(changes, CorruptBackup):
                damaged[name] = changes
            elif fold.add_object(name, changes, max(end_ms, self.base.ended_at_ms) + STEP_BACK_MS):
                has_last_object |= name.to_ms == end_ms
        live_problem = ""
        if until_ms != END and fold.reached_ms < until_ms and self._has_history_of(target):
            live_problem = yield from self._read_live(fold, target.source, until_ms)
        if next_backup:
            fold.compare_time(next_backup[0].positions, next_backup[1])
        if fold.is_ambiguous:
            raise AmbiguousTime(
                f"the cluster's time went back after {target.source} had reached {utc_text(int(until_ms))}, or a clock "
                "was ahead, so the state at that time is unknown; nothing was restored; choose another time, "
                "--until end, or a backup with --at"
            )
        damage = next((str(error) for name, error in damaged.items() if name.to_ms >= fold.reached_ms), "")
        # A run that began while a Raft group was unavailable ends at its start, for which that group has no mark.
        has_gap = fold.has_gap or not (has_last_object or fold.reached_ms >= end_ms)
        if (has_gap or damage) if until_ms == END else fold.reached_ms < until_ms:
            problem = damage or ("the archive has a gap" if has_gap else "no later changes are archived")
            latest_ms = fold.reached_ms if fold.reached_ms >= self.base.ended_at_ms else 0
            wanted = "the end of the archive" if until_ms == END else utc_text(int(until_ms))
            raise UnreachableTime(f"{target.source} cannot reach {wanted}: {problem}{live_problem}", latest_ms)
        is_restoring = backup.is_restoring if fold.has_marker is None else fold.has_marker
        revisions = {group: cut.origin[1] + each.log_index for group, each in fold.positions.items()}
        time_ms = max(min(fold.reached_ms, end_ms), self.base.taken_at_ms) if until_ms == END else int(until_ms)
        return target._replace(
            backup=replace(
                backup,
                cut=fold.cut,
                max_rev=max(backup.max_rev, *revisions.values()),
                is_degraded=is_restoring,
                is_restoring=is_restoring,
            ),
            recovered=Recovered(table, table.finish(), time_ms, until_ms == END, fold.changes, revisions),
        )

    def _next_backup(self, keyspace: str, cut: Cut) -> tuple[Cut, int] | None:
        """Return the cut and the end of the first later backup of the same history."""
        for manifest in self.manifests:
            later = manifest.keyspaces[keyspace].cut if keyspace in manifest.keyspaces else None
            if later and later.history == cut.history and manifest.follows(self.base):
                return later, manifest.ended_at_ms
        return None

    def _has_history_of(self, target: Target) -> bool:
        """Return whether the target cluster still has the keyspace from which the backup was taken."""
        live, cut = self.survey.keyspaces.get(target.source), target.backup.cut
        if live is None or cut is None or not is_own_cluster(self.base, self.survey):
            return False
        return (live["generation"], live["rev_base"]) == (target.backup.generation, cut.origin[1])

    def _read_live(self, fold: Fold, keyspace: str, until_ms: float) -> Procedure[str]:
        """Read the cluster's history up to the present. Return a clause that says why it does not reach the time."""
        behind, attempts = dict.fromkeys(fold.positions), 0
        while attempts < _LIVE_ATTEMPTS:
            try:
                replies = yield from read_changes(keyspace, fold.cut.origin, fold.positions, [*self.survey.replies])
            except HistoryLost:
                return ", and the cluster's history does not continue there"
            for group, changes in replies.items():
                pages = [ChangePage.decode(changes.page)] if changes.page else []
                fold.add(group, pages, changes.position, changes.mark_ms, changes.time_ms)
                if not changes.has_more:
                    behind.pop(group, None)
            if fold.reached_ms >= until_ms and not behind:
                return ""
            if not any(each.has_more for each in replies.values()):
                attempts += 1
                yield Sleep(_LIVE_PAUSE_SECONDS)
        return ", and a Raft group has no leader that can confirm the time"
