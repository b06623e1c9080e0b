"""The swarm theme's checker for the retention of backups."""

from random import Random

import pytest

from kvbus.backup.procedure import BackupOptions
from kvbus.sim.world import World
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from kvbus.torture.swarm.backup_location import BackupFacts, Location, retention_violation

OLD = BackupFacts("original", 1, 1, True, frozenset({"default", "bank"}))
NEW = OLD._replace(order=2, replaces_up_to=2)


@pytest.mark.parametrize(
    "change",
    [
        {"cluster": "replacement"},
        {"order": 0, "replaces_up_to": 0},
        {"is_complete": False},
        {"keyspaces": frozenset({"bank"})},
    ],
)
def test_checker_reports_a_deletion_without_a_replacement(change):
    assert "deleted backup 1 of the original cluster" in retention_violation([OLD], [NEW._replace(**change)])


def test_checker_accepts_the_deletion_of_a_replaced_or_degraded_backup():
    assert retention_violation([OLD], [NEW]) == retention_violation([OLD._replace(is_complete=False)], []) == ""


def test_overlapping_backups_are_both_kept_for_a_dropped_keyspace():
    world, location, manifests = World(1, partitions=1), Location(), []
    world.settle()
    world.change_members("admin.keyspace", {"name": "dropped", "mode": "ap"})
    world.timeline.run(2)

    class DelayedDriver(SimulatedDriver):
        def _discover(self, nodes, callback):
            discover = super()._discover
            world.timeline.at(self.now + 3, lambda: discover(nodes, callback))

    def back_up(driver_class):
        location.back_up(
            driver_class(world, Random(1)), BackupOptions(run_id=b"%8d" % world.timeline.now), manifests.append, keep=1
        )
        world.timeline.run(2)

    back_up(DelayedDriver)
    back_up(SimulatedDriver)
    world.change_members("admin.drop_keyspace", {"name": "dropped"})
    world.timeline.run(2)
    back_up(SimulatedDriver)
    overlapping, delayed, last = manifests
    assert list(location.manifests) == [overlapping.name, delayed.name, last.name]
    assert location.violation == ""
