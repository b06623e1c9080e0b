"""Mutants of typed keyspaces. Each is a simpler merge rule that looks plausible, and the typed workload refutes it."""

from kvbus_modes.ap.coordinator import typed_rules
from kvbus_modes.ap.versions import typed
from kvbus_modes.ap.versions.record import decode_record
from tests.mutants.planting import Mutant, replace_function


def unites_the_siblings() -> None:
    """A read takes the union of the siblings' members, whether or not another sibling has removed one."""
    original = typed.fold

    def fold(record, wall_ms):
        state = original(record, wall_ms)
        for each in map(typed.decode, decode_record(record) if record else []):
            if each.expiry_ms > wall_ms and each.entries:
                state.entries |= each.entries
                state.expiry_ms = max(state.expiry_ms, each.expiry_ms)
        return state

    replace_function(original, fold)


def deletes_a_counter_with_a_tombstone() -> None:
    """A deleted counter is stored as a tombstone, which does not record how much of each share was deleted."""
    original = typed.write

    def write(record, state, new, by, *rest):
        if not (state.exists or new or by is not None):
            state.shares = {}
        return original(record, state, new, by, *rest)

    replace_function(original, write)


def reads_nothing_first() -> None:
    """A removal applies only to the members that its coordinator holds."""
    replace_function(typed_rules.must_read_first, lambda columns: False)


_LAG = "tests/sim/operations/test_typed_workload.py::test_removals_hold_while_replicas_lag"
MUTANTS = [
    Mutant(
        "set-is-a-union",
        "a removed member reappears",
        unites_the_siblings,
        test="tests/unit/ap/test_typed_state.py::test_removed_member_stays_removed_and_concurrent_add_wins",
    ),
    Mutant(
        "counter-tombstone",
        "deleted increments return",
        deletes_a_counter_with_a_tombstone,
        test="tests/sim/operations/test_typed_workload.py::test_concurrent_increment_does_not_restore_deleted_increments",
    ),
    Mutant("removal-without-read", "a removal misses an acknowledged add", reads_nothing_first, test=f"{_LAG}[bridge]"),
]
