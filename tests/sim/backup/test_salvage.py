"""``kvbus backup --cl one`` after a majority of the nodes is permanently lost."""

from itertools import count

import pytest

from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.survey import Survey
from kvbus.cli.output import print_error
from kvbus.errors import NoQuorum, Unsupported, error_from_map
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.backups import back_up, cluster, fill, pins, prepare
from tests.sim.support.node_requests import ask
from tests.sim.support.restarts import start_with


def salvage(world, **options):
    return back_up(world, allows_stale=True, **options)


def destroy(world, *names):
    for name in names:
        world.kill(name)


def restart(world, name, disk=None):
    if world.processes[name].is_up:
        world.lose_power(name)
    start_with(world, name, disk)


def write_until_destroyed(world, victim, through):
    """Write to the CP keyspace from several clients, and destroy ``victim`` just as a write is acknowledged."""
    revisions, numbers = {}, count()

    def write(client):
        key = b"w%d" % next(numbers)

        def answered(reply):
            if reply is not None and reply["ok"]:
                revisions[key] = reply["rev"]
            if len(revisions) < 80:
                write(client)
            elif world.processes[victim].is_up:
                world.kill(victim)

        client.ask({"op": "put", "ks": "bank", "key": key, "value": b"v"}, answered, patience=6)

    clients = [world.open_plain_client(through) for _ in range(4)]
    world.timeline.run(1)
    for client in clients:
        write(client)
    world.timeline.run(60, until=lambda: not world.processes[victim].is_up)
    world.timeline.run(1)
    return revisions


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("seed", range(2))
def test_one_of_three_nodes_has_every_acknowledged_write_and_revisions_keep_growing(seed, is_restarted):
    world = cluster(seed=seed)
    rows = {keyspace: fill(world, keyspace) for keyspace in ("default", "bank")}
    # Without n3, every acknowledged write is in the log of n1.
    destroy(world, "n3")
    world.timeline.run(5)
    revisions = write_until_destroyed(world, "n2", through="n2")
    if is_restarted:
        restart(world, "n1")
        world.timeline.run(3)
    groups = world.processes["n1"].node.modes["cp"].groups.values()
    applied = [group.log.applied_index for group in groups]
    assert applied != [group.log.last_index for group in groups]
    entries, found = salvage(world)
    assert found["default"] == rows["default"]
    assert {*rows["bank"], *((key, b"v", 0) for key in revisions)} <= {*found["bank"]}
    assert [(each.is_degraded, each.missing_partitions) for each in entries.values()] == [(True, ())] * 2
    assert ([group.log.applied_index for group in groups], pins(world)) == (applied, 0)
    replacement = cluster(seed=seed + 10)
    prepare(replacement, entries["bank"])
    assert ask(replacement, "n1", "put", ks="bank", key=b"lock", value=b"v")["rev"] > max(revisions.values()) + 10**9


def test_unapplied_deletes_and_conditions_take_effect():
    world = cluster(partitions=1)
    (leader,) = [name for name in world.names if world.processes[name].node.stats()["cp_leaders"]]
    survivor, other = [name for name in world.names if name != leader]
    with world.client(leader, keyspace="bank") as client:
        revision = client.put(b"lock", b"anna").rev
        client.put(b"deleted", b"v")
    world.timeline.run(2)
    destroy(world, other)
    client, replies = world.open_plain_client(leader), []
    world.timeline.run(1)
    for fields in (
        {"op": "delete", "key": b"deleted"},
        {"op": "cas", "key": b"lock", "value": b"bert", "rev": revision},
        {"op": "cas", "key": b"absent", "value": b"carl", "rev": revision},
    ):
        client.ask({"ks": "bank", **fields}, replies.append, patience=2)
    # The survivor receives the entries, but never learns that they are committed.
    (log,) = [group.log for group in world.processes[survivor].node.modes["cp"].groups.values()]
    world.timeline.run(2, until=lambda: log.last_index == log.applied_index + 3)
    world.cut([(leader, survivor)])
    world.timeline.run(2, until=lambda: len(replies) == 3)
    destroy(world, leader)
    world.timeline.run(1)
    assert sorted(reply["ok"] for reply in replies) == [False, True, True]
    assert any(key.endswith(b"deleted") for key, _ in world.processes[survivor].engine.scan(b"", b"\xff" * 9))
    assert salvage(world)[1]["bank"] == [(b"lock", b"bert", 0)]


@pytest.mark.parametrize("behind", ["n1", "n2"])
def test_survivor_with_the_most_recent_log_is_chosen(behind):
    world = cluster(5, replicas=5)
    destroy(world, behind)
    world.timeline.run(5)
    rows = fill(world, "bank")
    world.timeline.run(1)
    destroy(world, "n3", "n4", "n5")
    world.timeline.run(5)
    restart(world, behind)
    assert salvage(world, keyspaces=["bank"])[1] == {"bank": rows}


@pytest.mark.parametrize("has_empty_replacement", [False, True])
def test_three_of_five_lost_names_exactly_the_partitions_without_a_replica(has_empty_replacement):
    world = cluster(5, partitions=32)
    rows = {keyspace: fill(world, keyspace, 200) for keyspace in ("default", "bank")}
    world.timeline.run(2)
    lost = set(world.owners("bank", b"k0"))
    gone = {name: [row for row in each if {*world.owners(name, row[0])} <= lost] for name, each in rows.items()}
    topology, indexes = world.topology, {world.processes[name].index for name in lost}
    expected = {
        "default": tuple(at for at, owners in enumerate(topology.owners) if {*owners} <= indexes),
        "bank": tuple(at for at, group in enumerate(topology.raft_group_of) if {*topology.owners[group]} <= indexes),
    }
    destroy(world, *sorted(lost))
    if has_empty_replacement:
        restart(world, min(lost), MemoryDisk())
        world.timeline.run(5)
    entries, found = salvage(world)
    assert all(0 < len(each) < 32 for each in expected.values())
    assert {name: each.missing_partitions for name, each in entries.items()} == expected
    assert found == {name: [row for row in each if row not in gone[name]] for name, each in rows.items()}


def test_writes_that_fallback_nodes_took_for_a_lost_partition_are_saved():
    world = cluster(5, partitions=32)
    lost = world.owners("default", b"cart")
    destroy(world, *lost)
    world.timeline.run(5)
    survivor = next(name for name in world.names if name not in lost)
    assert ask(world, survivor, "put", key=b"cart", value=b"apple")["ok"]
    entries, found = salvage(world, keyspaces=["default"])
    assert found["default"] == [(b"cart", b"apple", 0)]
    assert world.partition_of("default", b"cart") in entries["default"].missing_partitions


def test_cl_one_takes_a_complete_backup_while_a_majority_is_left():
    world = cluster()
    rows = fill(world, "bank")
    destroy(world, "n1")
    entries, found = salvage(world)
    assert (entries["bank"].is_degraded, found["bank"]) == (False, rows)


def test_survivor_whose_mode_has_no_salvage_is_named_instead_of_being_counted_as_empty():
    found = Survey(
        1, {"n1": {"exportable": {"cp": []}, "remains": {}, "accepted": True}}, {"n2": NoQuorum("down")}, (), 3
    )
    backup = Backup(BackupOptions(run_id=b"run", allows_stale=True), lambda done, total: None)
    with pytest.raises(Unsupported, match=r"n1 cannot export .* with --ks"):
        next(backup._salvage(["bank"], "cp", found))


@pytest.mark.parametrize(
    ("op", "fields"),
    [
        ("get", {"ks": "bank", "key": b"k"}),
        ("put", {"key": b"k", "value": b"v", "cl": "quorum"}),
        ("admin.leave", {"name": "n2,n3", "lost": True}),
        ("admin.keyspace", {"name": "other"}),
    ],
)
def test_command_without_a_quorum_points_to_the_salvage(op, fields, capsys):
    world = cluster()
    destroy(world, "n2", "n3")
    world.timeline.run(5)
    print_error(error_from_map(ask(world, "n1", op, **fields)["error"]))
    assert capsys.readouterr().err.count("kvbus backup --cl one") == 1


def test_two_emptied_replacements_are_rebuilt_from_the_survivor():
    world = cluster()
    rows = fill(world, "bank")
    world.timeline.run(1)
    destroy(world, "n2", "n3")
    for name in ("n2", "n3"):
        restart(world, name, MemoryDisk())
    world.timeline.run(20)
    assert back_up(world, keyspaces=["bank"], allows_stale=True)[1] == {"bank": rows}
    world.change_members("admin.accept_loss", {})
    world.timeline.run(10)
    assert back_up(world, keyspaces=["bank"])[1] == {"bank": rows}


@pytest.mark.parametrize("keyspace", ["default", "bank"])
def test_backup_without_a_quorum_points_to_the_salvage(keyspace):
    world = cluster()
    destroy(world, "n2", "n3")
    with pytest.raises(NoQuorum, match=r"kvbus backup --cl one .*disaster-recovery"):
        back_up(world, keyspaces=[keyspace])
