"""The objects of the archive of changes, and the cut of a manifest."""

import pytest

from kvbus.backup.archive import Archive, ChangeObject
from kvbus.backup.manifest import Cut, KeyspaceBackup, Manifest
from kvbus.backup.repository import CorruptBackup
from kvbus.backup.stores import DirectoryStore
from kvbus.core.backup.changes import PUT, ChangePage, Position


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
    ],
)
def test_names_give_the_spans(archive, times, expected):
    for order, (from_ms, to_ms) in enumerate(times):
        archive.write(order, from_ms, to_ms, CHANGES)
    assert archive.spans() == expected


def test_manifest_keeps_its_end_and_its_cuts():
    cut = Cut((7, 0), {0: Position(1, 2, 200), 4: Position(3, 0, 0)})
    keyspaces = {
        name: KeyspaceBackup(mode="cp", settings={}, max_rev=2, is_degraded=False, cut=each, objects=[])
        for name, each in (("app", cut), ("plain", None))
    }
    manifest = Manifest(cluster="c", taken_at_ms=5, ended_at_ms=6, is_point_in_time=True, keyspaces=keyspaces)
    assert Manifest.decode(manifest.encode()) == manifest
    assert b'"cut": {"origin": [7, 0], "positions": [[0, 1, 2, 200], [4, 3, 0, 0]]}' in manifest.encode()
