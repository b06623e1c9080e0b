"""Mutants in the handling of a disk that the cluster's own data has filled."""

from functools import partial

from kvbus.store.disk_reserve import DiskReserve
from kvbus_modes.ap.repair.hinted_handoff import HintedHandoff
from kvbus_modes.ap.versions import expiry
from kvbus_modes.cp.raft.full_disks import FullDisks
from kvbus_storage.lsm.reclamation import Reclaimer
from tests.mutants.planting import Mutant, replace_function, replace_method

_RESTART = "tests/sim/disks/test_disk_reserve.py::test_full_cluster_serves_reads_and_deletes_after_a_restart"
_MATRIX = "tests/sim/disks/test_full_disk_matrix.py::test_cluster_recovers_with_exactly_the_acknowledged_data"


def _without(owner, name):
    return partial(replace_method, owner, name, lambda *arguments: None)


def _source_deletes_early():
    apply_topology = HintedHandoff.apply_topology

    def planted(self):
        apply_topology(self)
        for partition, goal in enumerate(self._topology.state.goal):
            for keyspace in self._keyspaces.values() if self._me not in goal else ():
                self._replica.drop(keyspace.engine_head(partition))

    replace_method(HintedHandoff, "apply_topology", planted)


MUTANTS = [
    Mutant(
        "source-deletes-early",
        "a source deletes a replica before the owners hold its writes",
        _source_deletes_early,
        test=f"{_MATRIX}[all-half-ap-writing-running-leave]",
    ),
    Mutant(
        "expired-record-refused",
        "a full replica refuses an expired record",
        partial(replace_function, expiry.frees_space, lambda *arguments: False),
        test=f"{_MATRIX}[one-half-ap-writing-running-expire]",
    ),
    Mutant("no-disk-reserve", "new data may fill the whole disk", _without(DiskReserve, "update"), test=_RESTART),
    Mutant(
        "cp-full-majority-ignored",
        "a leader proposes values that no majority can store",
        _without(FullDisks, "majority_error"),
        test=f"{_RESTART}[cp-small2]",
    ),
    Mutant(
        "no-reclamation",
        "garbage stays if no compaction fits",
        _without(Reclaimer, "pick"),
        test="tests/unit/storage/test_disk_reserve.py::test_overwritten_tables_are_removed_when_no_compaction_fits",
    ),
]
