"""The swarm theme's checker for the retention of backups."""

import pytest

from kvbus.torture.swarm.backup_location import BackupFacts, retention_violation

OLD = BackupFacts("original", 1, True, frozenset({"default", "bank"}))
NEW = OLD._replace(order=2)


@pytest.mark.parametrize(
    "change", [{"cluster": "replacement"}, {"order": 0}, {"is_complete": False}, {"keyspaces": frozenset({"bank"})}]
)
def test_checker_reports_a_deletion_without_a_replacement(change):
    assert "deleted backup 1 of the original cluster" in retention_violation([OLD], [NEW._replace(**change)])


def test_checker_accepts_the_deletion_of_a_replaced_or_degraded_backup():
    assert retention_violation([OLD], [NEW]) == retention_violation([OLD._replace(is_complete=False)], []) == ""
