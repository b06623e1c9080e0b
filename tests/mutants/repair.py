"""Bugs that leave a Merkle tree stale, or that trust the time index instead of the trees."""

from kvbus.node import shutdown_state
from kvbus_modes.ap.repair.reconciliation import Reconciler
from tests.mutants.planting import Mutant, replace_function, replace_method

_TESTS = "tests/sim/ap/test_repair_cost.py::test_"


def stale_tree_is_restored():
    """A node uses saved trees although its data has changed since."""
    replace_function(shutdown_state._header, lambda node_id, incarnation, lsn: b"")


def only_recent_writes_are_compared():
    """Reconciliation ends after the searches in the time index."""
    compare_keys = Reconciler._compare_keys

    def compare_recent_keys(self, comparison, since_ms):
        if since_ms:
            yield from compare_keys(self, comparison, since_ms)

    replace_method(Reconciler, "_compare_keys", compare_recent_keys)


MUTANTS = [
    Mutant(
        "stale-tree-restored", "saved Merkle trees are used for other data", stale_tree_is_restored,
        test=f"{_TESTS}saved_trees_are_used_only_for_the_data_that_they_describe",
    ),
    Mutant(
        "old-differences-ignored", "repair compares only recent writes", only_recent_writes_are_compared,
        test=f"{_TESTS}old_differences_in_all_buckets_cost_each_side_at_most_two_scans",
    ),
]  # fmt: skip
