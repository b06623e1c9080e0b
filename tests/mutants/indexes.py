"""Mutants of secondary indexes, which the index workload must detect."""

from kvbus.torture.plan import SWARM
from kvbus_modes.cp.indexes.empty_ranges import EmptyRanges
from kvbus_modes.cp.indexes.maintenance import Indexes
from kvbus_modes.cp.indexes.records import Index
from tests.mutants.planting import Mutant, edit_method, replace_method


def keeps_the_old_entry() -> None:
    """A write that changes an indexed field adds the new entry, but leaves the old one."""
    edit_method(Index, "add_changes", "if before:", "if before and not after:")


def keeps_empty_ranges() -> None:
    """A replica skips a range that was once empty, although an entry has been added to it."""
    replace_method(EmptyRanges, "shorten", lambda self, inserted: None)


def skips_keys_between_steps() -> None:
    """A step of a backfill omits the first keys of its range."""
    edit_method(
        Indexes, "_follow_backfill", "start, index.built_to):", "start and start[:-2] + b'\\xff', index.built_to):"
    )


MUTANTS = [
    Mutant(name, what, plant, by=("indexed",), theme=SWARM)
    for name, what, plant in [
        ("index-keeps-old-entry", "a query returns a record that no longer matches", keeps_the_old_entry),
        ("index-keeps-empty-range", "a query omits a new record", keeps_empty_ranges),
        ("backfill-skips-keys", "a backfill omits records between two steps", skips_keys_between_steps),
    ]
]
