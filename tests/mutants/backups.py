"""Mutants of the retention of backups and of the salvage after a lost quorum."""

from dataclasses import replace

from kvbus.backup.catalog import Catalog
from kvbus.backup.manifest import KeyspaceBackup
from kvbus.backup.procedure import Backup
from kvbus.torture.plan import SWARM
from kvbus_modes.cp.export import CpExporter
from tests.mutants.planting import Mutant, replace_method


def keep_matches_clusters_by_name() -> None:
    """``--keep`` takes a replacement cluster for the lost one, because their names are equal."""
    replace_method(Catalog, "_is_same_cluster", lambda self, old, new: old.cluster == new.cluster)


def backup_ignores_unfinished_restore() -> None:
    """A backup of a half-restored keyspace counts as complete."""
    original = Backup._entry

    def entry(self: Backup, name: str) -> KeyspaceBackup:
        found = original(self, name)
        return replace(found, is_degraded=False, is_restoring=False) if found.is_restoring else found

    replace_method(Backup, "_entry", entry)


def salvage_ignores_unapplied_entries() -> None:
    """A salvage exports only the entries that the survivor has applied."""
    replace_method(CpExporter, "unapplied", lambda self, partitions: {})


MUTANTS = [
    Mutant(
        "keep-matches-by-name", "--keep deletes the backup of a lost cluster", keep_matches_clusters_by_name,
        by=("backups",), theme=SWARM,
    ),
    Mutant(
        "backup-ignores-restore", "a half-restored backup replaces a complete one", backup_ignores_unfinished_restore,
        by=("backups",), theme=SWARM,
    ),
    Mutant(
        "salvage-skips-log", "a salvage lacks an acknowledged CP write", salvage_ignores_unapplied_entries,
        test="tests/sim/backup/test_salvage.py::test_unapplied_deletes_and_conditions_take_effect",
    ),
]  # fmt: skip
