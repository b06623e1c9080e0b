"""What the archives of a location offer: the periods that can be restored, their verification, and their retention."""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvbus.backup.archive import CHANGES, Archive, ChangeObject, ObjectName, spans_of
from kvbus.backup.chains import continued_until_ms, read_chains
from kvbus.backup.manifest import Cut, Manifest
from kvbus.backup.repository import CorruptBackup
from kvbus.backup.stores import FileStore
from kvbus.core.backup.changes import ChangePage, Position, Positions, covers
from kvbus.system.time_text import utc_text

_GRACE_MS = 24 * 3600_000
"""A history without any backup is kept for this long after its last object, because its first may be running."""


class Period(NamedTuple):
    """A keyspace can be restored to any time from ``from_ms`` to ``to_ms``."""

    keyspace: str
    from_ms: int
    to_ms: int


class _Base(NamedTuple):
    """A backup of one keyspace that archived changes can continue."""

    manifest: Manifest
    keyspace: str
    cut: Cut


def _bases(manifests: Iterable[Manifest]) -> dict[str, list[_Base]]:
    """Return the backups of each history, by the history's name."""
    bases: dict[str, list[_Base]] = {}
    for manifest in manifests:
        for name, backup in manifest.keyspaces.items():
            if backup.cut:
                bases.setdefault(backup.cut.history, []).append(_Base(manifest, name, backup.cut))
    return bases


def find_periods(store: FileStore, manifests: Iterable[Manifest]) -> list[Period]:
    """Return the periods that the archives and these backups, which are in their order, give by keyspace and time."""
    periods: list[Period] = []
    for history, bases in _bases(manifests).items():
        archive = Archive(store, history)
        if not (spans := spans_of(names := [*archive.names()])):
            continue
        chains, limit_ms, own = read_chains(archive, names), spans[-1][1], list[Period]()
        # A restore chooses the newest backup that has ended, even if the archive continues only an earlier one.
        ranked = sorted(bases, key=lambda each: not each.manifest.keyspaces[each.keyspace].is_degraded)
        for base in reversed(ranked):
            from_ms = base.manifest.ended_at_ms
            to_ms = min(continued_until_ms(chains, base.cut.positions, from_ms), limit_ms)
            if from_ms <= to_ms and own and own[-1].from_ms == to_ms + 1:
                own[-1] = own[-1]._replace(from_ms=from_ms)
            elif from_ms < to_ms:
                own.append(Period(base.keyspace, from_ms, to_ms))
            limit_ms = min(limit_ms, from_ms - 1)
        periods += own
    return sorted(periods)


@dataclass(slots=True)
class _Replay:
    """The positions and the marks that a restore from ``base`` has reached."""

    base: _Base
    positions: dict[int, Position]
    marks_ms: dict[int, int] = field(default_factory=dict[int, int])

    @property
    def reached_ms(self) -> int:
        return max(self.base.manifest.ended_at_ms, min(self.marks_ms.get(group, 0) for group in self.positions))


class _Run(NamedTuple):
    """The first and the last positions of a run of objects, and their times."""

    start: Positions
    start_ms: int
    end: Positions
    end_ms: int

    def contains(self, base: _Base) -> bool:
        is_between = covers(base.cut.positions, self.start) and covers(self.end, base.cut.positions)
        return is_between and self.start_ms <= base.manifest.ended_at_ms


def verify_archives(
    store: FileStore, manifests: Iterable[Manifest], progress: Callable[[int, int], object]
) -> list[tuple[str, str]]:
    """Read all archived changes of these backups, and return each problem with the name of a backup that it affects.

    A run that the nodes could not continue is no problem, but a gap within a run is.
    """
    problems: list[tuple[str, str]] = []
    for history, bases in _bases(manifests).items():
        archive, runs = Archive(store, history), dict[int, _Run]()
        names, replays = sorted(archive.names()), [_Replay(base, dict(base.cut.positions)) for base in bases]
        for number, (name, changes) in enumerate(archive.read_all(names)):
            progress(number, len(names))
            if isinstance(changes, CorruptBackup):
                # An object that ends before all backups is obsolete.
                earlier = [base for base in bases if base.manifest.taken_at_ms <= name.to_ms]
                problems += [(base.manifest.name, str(changes)) for base in earlier[-1:]]
                continue
            _advance(replays, changes)
            run = _Run(changes.run_start, changes.run_start_ms, changes.after, name.to_ms)
            runs[run.start_ms] = max(run, runs.get(run.start_ms, run), key=lambda each: each.end_ms)
        for replay in replays:
            base = replay.base
            if any(run.contains(base) and replay.reached_ms < run.end_ms for run in runs.values()):
                gap = f"{archive.folder} lacks changes of {base.keyspace} after {utc_text(replay.reached_ms)}"
                problems.append((base.manifest.name, f"{gap}; only a later backup can restore a later time"))
    return problems


def _advance(replays: Sequence[_Replay], changes: ChangeObject) -> None:
    for group, after in changes.after.items():
        # The replays of a history soon have the same position, so each page is decoded about once.
        results: dict[Position, list[ChangePage] | None] = {}
        for replay in replays:
            if (position := replay.positions[group]) not in results:
                results[position] = changes.changes_after(group, position)
            if results[position] is not None:
                replay.positions[group] = after
                replay.marks_ms[group] = max(replay.marks_ms.get(group, 0), changes.marks_ms[group])


def prune_archives(store: FileStore, kept: Collection[Manifest], deleted: Collection[Manifest], now_ms: int) -> None:
    """Delete the changes that no restore from the ``kept`` backups needs, now that the ``deleted`` ones are gone."""
    bases, orphaned = _bases(kept), _bases(deleted)
    for history in store.folders(CHANGES):
        archive = Archive(store, history)
        names = sorted(archive.names())
        if history in bases:
            # The last object stays, because the next run continues from it.
            names = _obsolete(archive, names[:-1], bases[history])
        elif history not in orphaned and names and names[-1].order > now_ms - _GRACE_MS:
            continue
        for name in names:
            archive.delete(name)


def _obsolete(archive: Archive, names: Sequence[ObjectName], bases: Sequence[_Base]) -> list[ObjectName]:
    """Return the objects that end before all cuts. Their positions decide, because a backup's date may be wrong."""
    oldest_ms = min(base.manifest.taken_at_ms for base in bases)
    return [
        name
        for name, changes in archive.read_all(name for name in names if name.to_ms < oldest_ms)
        if isinstance(changes, CorruptBackup) or all(covers(base.cut.positions, changes.after) for base in bases)
    ]
