"""The objects of the archive of changes, the periods that they give, and the cut of a manifest."""

from contextlib import closing
from dataclasses import replace
from itertools import pairwise

import pytest

from kvbus.backup.archive import Archive, ChangeObject, ObjectName, spans_of
from kvbus.backup.change_table import ChangeTable
from kvbus.backup.fold import END, Fold
from kvbus.backup.manifest import Cut, KeyspaceBackup, Manifest
from kvbus.backup.periods import find_periods, prune_archives, verify_archives
from kvbus.backup.repository import CorruptBackup
from kvbus.backup.stores import DirectoryStore
from kvbus.core.backup.changes import PUT, ChangePage, Position
from kvbus.core.backup.selection import KeySelection


def page(*indexes):
    """Return a page with one put at each index, whose time is a hundred times that index."""
    count, keys = len(indexes), [b"k%d" % index for index in indexes]
    return ChangePage(keys, [b"v"] * count, [0] * count, [*indexes], [100 * each for each in indexes], [PUT] * count)


CHANGES = ChangeObject(
    keyspace="app",
    run_start={0: Position(1, 0, 0)},
    run_start_ms=50,
    before={0: Position(1, 2, 200)},
    after={0: Position(1, 9, 900)},
    marks_ms={0: 1000},
    pages=[(0, page(4, 4, 5).encode()), (0, page(9).encode())],
)


@pytest.fixture
def archive(tmp_path):
    return Archive(DirectoryStore(tmp_path), "history")


def test_object_is_listed_and_read_as_it_was_written(archive):
    name = archive.write(1001, 50, 1000, CHANGES)
    assert str(name).startswith("00000000001001-00000000000050-00000000001000-")
    assert list(archive.read_all(archive.names())) == [(name, CHANGES)]


def test_object_is_durable_when_its_write_returns(tmp_path):
    class SyncingStore(DirectoryStore):
        def sync(self, folder):
            durable.extend(name for name, _ in self.files(folder))

    durable = []
    name = Archive(SyncingStore(tmp_path), "history").write(1001, 50, 1000, CHANGES)
    assert durable == [str(name)]


def test_object_of_a_later_format_is_refused():
    with pytest.raises(ValueError, match="format 2, which needs a later version"):
        ChangeObject.decode(CHANGES.encode().replace(b'"format":1', b'"format":2'))


@pytest.mark.parametrize("data", [CHANGES.encode()[:-1], CHANGES.encode() + b"\0"], ids=["shorter", "longer"])
def test_object_whose_pages_do_not_have_the_stated_sizes_is_refused(data):
    with pytest.raises(ValueError, match="stated sizes"):
        ChangeObject.decode(data)


def test_damaged_and_missing_objects_are_named(archive, tmp_path):
    name = archive.write(1001, 50, 1000, CHANGES)
    (tmp_path / archive.folder / str(name)).write_bytes(b"other")
    assert isinstance(error := archive.read(name), CorruptBackup)
    assert str(error) == f"changes/history/{name} is corrupt: its checksum does not match"
    archive.delete(name)
    assert str(archive.read(name)) == f"changes/history/{name} is missing"


@pytest.mark.parametrize(
    ("index", "time_ms", "expected"),
    [
        (2, 200, [page(4, 4, 5), page(9)]),
        (4, 400, [page(5), page(9)]),
        (4, 0, [page(5), page(9)]),
        (5, 500, [page(9)]),
        (9, 900, []),
        pytest.param(1, 100, None, id="gap"),
        pytest.param(10, 1000, None, id="older object"),
        pytest.param(2, 201, None, id="rollback to the same index"),
        pytest.param(5, 501, None, id="rollback to the index of a record"),
        pytest.param(7, 700, None, id="rollback to an index without a record"),
    ],
)
def test_object_continues_only_a_position_that_it_contains(index, time_ms, expected):
    assert CHANGES.changes_after(0, Position(1, index, time_ms)) == expected


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        pytest.param([(10, 20), (20, 30), (15, 25)], [(10, 30)], id="overlap"),
        pytest.param([(10, 20), (21, 30)], [(10, 20), (21, 30)], id="gap"),
        pytest.param([(10, 20), (20, 90_000), (30, 30), (30, 40)], [(10, 40)], id="time went back"),
        pytest.param([(10, 20), (80_000, 90_000), (30, 30)], [(10, 20), (30, 30)], id="time went back into a gap"),
    ],
)
def test_names_give_the_spans(archive, times, expected):
    for order, (from_ms, to_ms) in enumerate(times):
        archive.write(order, from_ms, to_ms, CHANGES)
    assert spans_of(archive.names()) == expected


@pytest.mark.parametrize(("index", "continues_all"), [(2, True), (1, False), (10, False)], ids=["next", "gap", "older"])
def test_fold_reports_whether_an_object_continues_every_group(index, continues_all):
    before, after = CHANGES.before[0], CHANGES.after[0]
    changes = replace(
        CHANGES,
        run_start={0: before, 4: before},
        before={0: before, 4: before},
        after={0: after, 4: after},
        marks_ms={0: 1000, 4: 1000},
        pages=[(group, page(9).encode()) for group in (0, 4)],
    )
    with closing(ChangeTable()) as table:
        fold = Fold(Cut((7, 0), {**at(index), 4: before}), END, KeySelection(), table)
        assert fold.add_object(ObjectName(1001, 0, 1000, ""), changes, 1000) is continues_all
    assert fold.positions == {**at(9 if continues_all else index), 4: after}


def at(index):
    """Return the positions of a keyspace with one group, at a record of :func:`page`."""
    return {0: Position(1, index, 100 * index)}


class Location:
    """A store with one backup, whose cut is at index 5 of the history in ``archive``."""

    def __init__(self, folder, taken_at_ms=500, ended_at_ms=550):
        cut, self.store = Cut((7, 0), at(5)), DirectoryStore(folder)
        backup = KeyspaceBackup(mode="cp", settings={}, max_rev=5, is_degraded=False, cut=cut, objects=[])
        times = {"taken_at_ms": taken_at_ms, "ended_at_ms": ended_at_ms}
        self.manifests = [Manifest(cluster="c", is_point_in_time=True, keyspaces={"app": backup}, **times)]
        self.archive = Archive(self.store, cut.history)

    def write_run(self, *steps):
        """Write a run with one object between each two steps, and return the names. A step is an index and a mark."""
        (start, start_ms), names = steps[0], []
        for (before, from_ms), (after, to_ms) in pairwise(steps):
            changes = replace(
                CHANGES,
                run_start=at(start),
                run_start_ms=start_ms,
                before=at(before),
                after=at(after),
                marks_ms={0: to_ms},
                pages=[(0, page(after).encode())],
            )
            names.append(self.archive.write(to_ms, from_ms, to_ms, changes))
        return names

    def add_backup(self, index, ended_at_ms, is_degraded=False):
        first = self.manifests[0]
        backup = replace(first.keyspaces["app"], cut=Cut((7, 0), at(index)), is_degraded=is_degraded)
        self.manifests.append(replace(first, ended_at_ms=ended_at_ms, keyspaces={"app": backup}))

    def periods(self):
        return [(each.from_ms, each.to_ms) for each in find_periods(self.store, self.manifests)]

    def damage(self, name):
        self.store.write(self.archive.folder, str(name), b"damaged")

    def problems(self):
        return [problem for _, problem in verify_archives(self.store, self.manifests, lambda done, total: None)]


@pytest.mark.parametrize(
    ("ended_at_ms", "from_ms", "to_ms", "is_period"),
    [
        pytest.param(60_000, 1000, 90_000, True, id="begins with the backup"),
        pytest.param(60_000, 30_000, 90_000, True, id="begins at the cut during the backup"),
        pytest.param(60_000, 60_000, 90_000, True, id="begins at the cut of a long backup"),
        pytest.param(2000, 2001, 90_000, False, id="begins just after a short backup"),
        pytest.param(60_000, 500, 59_000, False, id="ends during the backup"),
        pytest.param(60_000, 500, 60_000, False, id="ends with the backup"),
    ],
)
def test_span_is_a_period_only_if_it_leads_from_the_cut_beyond_the_backup(
    tmp_path, ended_at_ms, from_ms, to_ms, is_period
):
    location = Location(tmp_path, 1000, ended_at_ms)
    location.write_run((5, from_ms), (6, to_ms))
    assert find_periods(location.store, location.manifests) == ([("app", ended_at_ms, to_ms)] if is_period else [])


def test_run_that_begins_during_a_backup_but_after_its_cut_is_listed_from_the_next_backup(tmp_path):
    location = Location(tmp_path)
    location.write_run((6, 540), (7, 750), (8, 850))
    assert location.periods() == []
    location.add_backup(7, 760)
    assert location.periods() == [(760, 850)]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_no_period_is_listed_without_the_object_that_contains_the_cut(tmp_path, is_deleted):
    location = Location(tmp_path)
    first, _ = location.write_run((4, 450), (6, 540), (7, 750))
    location.archive.delete(first) if is_deleted else location.damage(first)
    assert location.periods() == []


@pytest.mark.parametrize(("index", "to_ms"), [(6, 850), (7, 650)])
def test_runs_that_overlap_in_time_form_one_period_only_if_no_change_lies_between_them(tmp_path, index, to_ms):
    location = Location(tmp_path)
    location.write_run((5, 550), (6, 650))
    location.write_run((index, 640), (8, 850))
    assert location.periods() == [(550, to_ms)]


@pytest.mark.parametrize(("is_degraded", "to_ms"), [(False, 599), (True, 850)])
def test_period_ends_where_a_restore_would_choose_a_backup_that_no_run_continues(tmp_path, is_degraded, to_ms):
    location = Location(tmp_path)
    location.write_run((5, 550), (8, 850))
    location.add_backup(4, 600, is_degraded)
    assert location.periods() == [(550, to_ms)]


def test_listing_reads_only_the_ends_of_a_run(tmp_path, monkeypatch):
    location, read, seen = Location(tmp_path), Archive.read, []
    names = location.write_run(*((index, 100 * index + 50) for index in range(5, 12)))
    location.add_backup(7, 760)
    monkeypatch.setattr(Archive, "read", lambda archive, name: seen.append(name) or read(archive, name))
    assert (location.periods(), seen) == ([(550, 1150)], [names[0], names[-1]])


def test_verification_finds_a_gap_in_a_run_that_begins_at_the_backup(tmp_path):
    location = Location(tmp_path)
    _, middle, _ = location.write_run((5, 550), (6, 650), (7, 750), (8, 850))
    assert location.problems() == []
    location.archive.delete(middle)
    (problem,) = location.problems()
    assert "lacks changes of app after" in problem


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param([(6, 540), (7, 750)], id="begins after the cut"),
        pytest.param([(3, 350), (4, 750)], id="ends before the cut"),
        pytest.param([(4, 600), (7, 750)], id="follows a rollback"),
    ],
)
def test_verification_finds_no_gap_in_a_run_that_does_not_contain_the_backup(tmp_path, steps):
    location = Location(tmp_path)
    location.write_run(*steps)
    assert location.problems() == []


@pytest.mark.parametrize(("to_ms", "count"), [(499, 0), (500, 1)])
def test_verification_reports_a_damaged_object_unless_it_ends_before_all_backups(tmp_path, to_ms, count):
    location = Location(tmp_path)
    location.damage(*location.write_run((3, 350), (4, to_ms)))
    assert len(location.problems()) == count


def test_retention_deletes_a_damaged_object_only_if_it_ends_before_all_backups(tmp_path):
    location = Location(tmp_path)
    names = location.write_run((3, 350), (4, 499), (5, 500), (6, 650))
    for name in names:
        location.damage(name)
    prune_archives(location.store, location.manifests, [], 1000)
    assert sorted(location.archive.names()) == names[1:]


def test_retention_passes_the_empty_folder_of_a_deleted_history(tmp_path):
    location = Location(tmp_path)
    location.archive.delete(*location.write_run((5, 550), (6, 650)))
    obsolete = Archive(location.store, "other")
    obsolete.write(1001, 50, 1000, CHANGES)
    prune_archives(location.store, [], [], 10**12)
    assert [*obsolete.names()] == []


def test_manifest_keeps_its_end_and_its_cuts():
    cut = Cut((7, 0), {0: Position(1, 2, 200), 4: Position(3, 0, 0)})
    keyspaces = {
        name: KeyspaceBackup(mode="cp", settings={}, max_rev=2, is_degraded=False, cut=each, objects=[])
        for name, each in (("app", cut), ("plain", None))
    }
    manifest = Manifest(cluster="c", taken_at_ms=5, ended_at_ms=6, is_point_in_time=True, keyspaces=keyspaces)
    assert Manifest.decode(manifest.encode()) == manifest
    assert b'"cut": {"origin": [7, 0], "positions": [[0, 1, 2, 200], [4, 3, 0, 0]]}' in manifest.encode()
