"""A backup includes keyspaces that were missing from its first survey of the members."""

from random import Random

import pytest

from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.steps import AdminRequest, Parallel, single
from kvbus.errors import NoQuorum, RequestTimeout
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.backups import cluster, fill, perform
from tests.sim.support.node_requests import ask


def back_up_after(world, first_survey, on_request=lambda request: None, **options):
    """Run a backup whose first survey has the given replies, and return the number of keys in each keyspace."""
    procedure = Backup(BackupOptions(run_id=b"run", **options), lambda done, total: None).run()
    next(procedure)
    procedure.send(ask(world, "n1", "topology"))
    results = []
    driver = SimulatedDriver(world, Random(1))
    driver.on_request = on_request
    driver.run(procedure, results.append, first_survey)
    world.timeline.run(200, until=lambda: bool(results))
    if isinstance(results[0], Exception):
        raise results[0]
    return {name: entry.keys for name, entry in results[0].items()}


def survey_replies(world):
    return perform(
        world, single(Parallel([single(AdminRequest(name, "backup", {}, 1000)) for name in world.members()]))
    )


def replies_before_adding(world, mode):
    replies = survey_replies(world)
    perform(world, single(AdminRequest("n1", "keyspace", {"name": "users", "mode": mode}, 10_000)))
    world.timeline.run(2)
    fill(world, "users", 5)
    return replies


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_keyspace_is_included_although_only_a_lagging_member_answered_at_first(mode):
    world = cluster()
    replies = [replies_before_adding(world, mode)[0], RequestTimeout("no reply"), RequestTimeout("no reply")]
    assert back_up_after(world, replies) == {"bank": 0, "default": 0, "users": 5}


def test_cp_keyspace_that_is_added_before_the_snapshot_is_included_unless_others_are_selected():
    world = cluster()
    replies = replies_before_adding(world, "cp")
    assert back_up_after(world, replies) == {"bank": 0, "default": 0, "users": 5}
    assert back_up_after(world, replies, keyspaces=["bank"]) == {"bank": 0}


def replies_before_replacing_ap_with_cp(world):
    replies_before_adding(world, "ap")
    replies = survey_replies(world)
    assert ask(world, "n1", "admin.drop_keyspace", name="users")["ok"]
    world.timeline.run(10)
    replies_before_adding(world, "cp")
    return replies


def test_cp_keyspace_that_replaces_an_ap_keyspace_before_the_snapshot_is_included():
    world = cluster()
    assert back_up_after(world, replies_before_replacing_ap_with_cp(world)) == {"bank": 0, "default": 0, "users": 5}


def test_backup_names_an_ap_keyspace_whose_cp_replacement_is_dropped_between_two_snapshots():
    world, dropped = cluster(), []

    def drop_keyspace(request):
        if request.operation == "export" and not dropped:
            dropped.append(request)
            assert ask(world, "n1", "admin.drop_keyspace", name="users")["ok"]
            world.timeline.run(70)  # The pin expires, so the backup takes a second snapshot.

    with pytest.raises(NoQuorum, match="users was dropped"):
        back_up_after(world, replies_before_replacing_ap_with_cp(world), drop_keyspace)
