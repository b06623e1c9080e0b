"""The rules by which an archiver writes objects, begins a new run, and decides whether its run has a backup."""

import pytest

from kvbus.backup import archiver
from kvbus.backup.archive import STEP_BACK_MS, Archive
from kvbus.backup.archiver import Archiver, empty_run
from kvbus.backup.manifest import Cut, KeyspaceBackup, Manifest
from kvbus.backup.steps import Blocking
from kvbus.core.backup.changes import Position
from tests.sim.support.followed_cluster import FailingStore

START_MS, HOUR_MS = 1_700_000_000_000, 3_600_000
ORIGIN = (7, 0)
START = {0: Position(1, 5, START_MS), 4: Position(1, 5, START_MS)}


def perform(procedure, reply=None):
    """Run a procedure in a cluster of one node, which answers every request with ``reply``."""
    result = None
    while True:
        try:
            step = procedure.send(result)
        except StopIteration as stop:
            return stop.value
        result = step.function() if isinstance(step, Blocking) else [reply]


class Run:
    """An archiver for two Raft groups, whose run begins at ``START``."""

    def __init__(self, folder):
        self.store, self.positions = FailingStore(folder), dict(START)
        self.archive = Archive(self.store, Cut(ORIGIN, START).history)
        self.archiver = Archiver(self.archive, ORIGIN, empty_run("app", START, START_MS), START_MS, START_MS)

    def extend(self, time_ms, pages, now_ms=None):
        """Archive one round, in which each group in ``pages`` returns its page and the mark ``time_ms``."""
        for group in filter(pages.get, pages):
            self.positions[group] = Position(1, self.positions[group].log_index + 1, time_ms)
        changes = [[group, *self.positions[group], False, page] for group, page in pages.items()]
        perform(self.archiver.extend(["n1"], now_ms or time_ms), {"time_ms": time_ms, "changes": changes})

    def extend_while_the_store_fails(self, time_ms, pages):
        self.store.is_failing = True
        with pytest.raises(OSError, match="the store is down"):
            self.extend(time_ms, pages)
        self.store.is_failing = False

    def objects(self):
        return [self.archive.read(name) for name in sorted(self.archive.names())]

    def finds_base(self, origin=ORIGIN, positions=START, is_degraded=False):
        """Return whether the archiver accepts a backup that has ended at the start of the run."""
        cut = Cut(origin, positions)
        backup = KeyspaceBackup(mode="cp", settings={}, max_rev=5, is_degraded=is_degraded, cut=cut, objects=[])
        manifest = Manifest(
            cluster="c", taken_at_ms=START_MS, ended_at_ms=START_MS, is_point_in_time=True, keyspaces={"app": backup}
        )
        perform(self.archiver.check_base([manifest], START_MS))
        return self.archiver.has_base


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


@pytest.mark.parametrize(
    "difference",
    [
        pytest.param({"is_degraded": True}, id="degraded"),
        pytest.param({"origin": (7, 1000)}, id="other origin"),
        pytest.param({"positions": {**START, 4: Position(2, 5, START_MS)}}, id="restarted history"),
        pytest.param({"positions": {**START, 4: Position(1, 4, START_MS)}}, id="cut before the run"),
    ],
)
def test_base_is_a_complete_backup_of_the_same_history_that_has_reached_the_run(run, difference):
    assert run.finds_base()
    assert not run.finds_base(**difference)


def test_flush_stores_changes_although_a_group_without_a_leader_holds_the_time_back(run):
    run.extend_while_the_store_fails(START_MS + 1000, {0: b"page"})
    perform(run.archiver.flush())
    assert [each.pages for each in run.objects()] == [[(0, b"page")]]


def test_full_object_does_not_grow_while_the_store_fails(run, monkeypatch):
    monkeypatch.setattr(archiver, "_OBJECT_BYTES", len(b"first"))
    run.extend_while_the_store_fails(START_MS + 1000, {0: b"first"})
    run.extend(START_MS + 2000, {0: b"second"})
    assert [each.pages for each in run.objects()] == [[(0, b"first")], [(0, b"second")]]


def test_object_is_not_dated_before_the_leaders_have_read_its_changes(run):
    run.extend(START_MS + HOUR_MS, {0: b"page", 4: b""}, now_ms=START_MS + 1000)
    assert [name.order for name in run.archive.names()] == [START_MS + HOUR_MS]


@pytest.mark.parametrize(
    ("marks_ms", "time_ms"),
    [
        pytest.param([], START_MS - STEP_BACK_MS - 1, id="behind the archive"),
        pytest.param([START_MS + HOUR_MS], START_MS + HOUR_MS - STEP_BACK_MS - 1, id="behind the mark of one group"),
    ],
)
def test_time_that_goes_back_begins_a_stored_run_that_needs_a_backup(run, marks_ms, time_ms):
    assert run.finds_base()
    for mark_ms in marks_ms:
        run.extend(mark_ms, {0: b""})
    run.extend(time_ms, {0: b""})
    assert not run.archiver.has_base
    assert [each.run_start_ms for each in run.objects()] == [time_ms]


def test_changes_that_were_read_before_the_time_went_back_are_stored_in_their_own_run(run):
    run.extend_while_the_store_fails(START_MS + 1000, {0: b"old"})
    run.extend(START_MS - HOUR_MS, {0: b"new"})
    pages = [(each.run_start_ms, page) for each in run.objects() for _, page in each.pages]
    assert pages == [(START_MS, b"old"), (START_MS - HOUR_MS, b"new")]
