"""Mutants of recovery to a point in time, which the workload of that name must detect."""

from kvbus.backup import change_table
from kvbus.backup.archive import ChangeObject
from kvbus.backup.fold import Fold
from kvbus.torture.plan import SWARM
from kvbus.torture.swarm.point_in_time import CHECKER
from tests.mutants.planting import Mutant, edit_method


def stops_late() -> None:
    """A group stops a second after the requested time."""
    edit_method(Fold, "_add_page", "if ms >= self._until_ms", "if ms >= self._until_ms + 1000")


def crosses_gaps() -> None:
    """An object is used although the changes before it are missing."""
    edit_method(
        ChangeObject,
        "changes_after",
        "before, after = self.before[group], self.after[group]",
        "before, after = self.before[group], self.after[group]\n"
        "    position = before if position.log_index < before.log_index else position",
    )


def ignores_touches() -> None:
    """A key of the backup keeps its expiry time although a later touch has changed it."""
    edit_method(
        change_table.ChangeTable, "correct", "value, latest_expiry_ms, revision)", "value, expiry_ms, revision)"
    )


MUTANTS = [
    Mutant("restore-stops-late", "a restore includes later writes", stops_late, by=(CHECKER,), theme=SWARM),
    Mutant("restore-crosses-gap", "a restore skips missing changes", crosses_gaps, by=(CHECKER,), theme=SWARM),
    Mutant("restore-ignores-touch", "a restore keeps an old TTL", ignores_touches, by=(CHECKER,), theme=SWARM),
]
