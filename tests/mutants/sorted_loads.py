"""Bugs that make a sorted load differ from ordinary writes."""

from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.cp.raft.snapshots import Snapshots
from kvbus_storage.lsm import ingestion
from kvbus_storage.lsm.levels import Levels
from tests.mutants.planting import Mutant, replace_function, replace_method

_TESTS = "tests/sim/cluster/test_sorted_loads.py::test_"


def votes_during_a_load():
    """A node agrees to the collection of a tombstone while a batch with the old value waits for its worker."""
    replace_method(Replica, "may_gain_old_records", property(lambda self: self.is_rebuilding))


def load_ignores_local_tables():
    """A loaded table takes the first free level, even if a deeper one has newer records."""
    place = ingestion.place

    def place_on_top(meta, memtables, levels, options):
        upper = Levels(tuple(run for run in levels.runs if run.level <= ingestion.FIRST_LOAD_LEVEL))
        return place(meta, memtables, upper, options)

    replace_function(place, place_on_top)


def cancelled_snapshot_continues():
    """A replica that was discarded during a snapshot completes it with the remaining parts."""
    replace_method(Snapshots, "cancel", lambda self, group_id: None)


MUTANTS = [
    Mutant(
        "load-returns-collected-key", "a delayed load brings back a collected key", votes_during_a_load,
        test=f"{_TESTS}delayed_batch_does_not_bring_back_a_collected_key",
    ),
    Mutant(
        "load-hides-newer-write", "a load hides a newer write", load_ignores_local_tables,
        test="tests/unit/storage/test_sorted_load.py::test_load_hides_no_newer_write",
    ),
    Mutant(
        "cancelled-snapshot-continues", "a replica lacks the first parts of a snapshot", cancelled_snapshot_continues,
        test=f"{_TESTS}discarded_replica_does_not_complete_the_snapshot_that_it_was_receiving",
    ),
]  # fmt: skip
