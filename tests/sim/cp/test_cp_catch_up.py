"""A lagging CP member catches up from the Raft archive, and receives a snapshot if the archive cannot serve it."""

import pytest

from kvbus.consensus.leader import LeaderState
from kvbus.consensus.log import GroupLog
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.network import BadLine
from kvbus_modes.cp.raft import log_budget
from kvbus_storage import raft_archive, raft_log
from tests.sim.support.rebalancing import VALUES, assert_replicas_have, cluster, flush, replicas_of, wait_for, write

BUDGET_BYTES = 50_000


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(log_budget, "_MAX_BYTES", BUDGET_BYTES)
    monkeypatch.setattr(raft_log, "_CARRY_OVER_BYTES", 1000)
    monkeypatch.setattr(raft_archive, "_CHUNK_BYTES", 25_000)


@pytest.fixture
def snapshots(monkeypatch):
    """The last index of each snapshot that a member begins to install."""
    indexes, begin = [], GroupLog.begin_snapshot
    monkeypatch.setattr(GroupLog, "begin_snapshot", lambda *given: indexes.append(given[1]) or begin(*given))
    return indexes


def cluster_without_one_member():
    world = cluster("cp", 3)
    leader, follower, absent = world.owners("default", b"any")
    flush(world, leader)
    world.kill(absent)
    return world, leader, follower, absent


def write_entries(world, near, count=25):
    """Write ``count`` entries of 10 KB, and return the expected contents of the keyspace."""
    values = {b"missed-%d" % number: world.rng.randbytes(10_000) for number in range(count)}
    for key, value in values.items():
        write(world, {key: value}, near)
        world.timeline.run(0.1)
    world.timeline.run(1)
    return VALUES | values


def archive(world, name):
    files = world.processes[name].disk.files
    return {path: file.data for path, file in files.items() if path.startswith(raft_archive.FOLDER)}


@pytest.mark.parametrize("event", ["none", "restarts", "new leader"])
def test_member_catches_up_without_a_snapshot_and_the_archive_is_removed(event, snapshots):
    world, leader, follower, absent = cluster_without_one_member()
    values = write_entries(world, leader)
    for name in (leader, follower):
        assert replicas_of(world, name).groups[0].log.size_bytes <= BUDGET_BYTES
        if event == "restarts":
            flush(world, name)
            world.kill(name)
            world.start(name)
    if event == "new leader":
        world.kill(leader)
    world.start(absent)
    wait_for(world, lambda: any(group.has_caught_up for group in replicas_of(world, absent).groups.values()))
    if event == "new leader":
        world.start(leader)
    assert_replicas_have(world, values)
    assert not snapshots
    assert not any(archive(world, name) for name in world.names)


def test_deposed_leader_replaces_its_uncommitted_entries_from_the_archive(snapshots):
    world = cluster("cp", 3)
    leader, follower, _ = world.owners("default", b"any")
    world.partition(leader)
    replicas = replicas_of(world, leader)
    replicas.groups[0].propose([b""] * 10, replicas.output)
    world.timeline.run(4)
    values = write_entries(world, follower)
    world.heal()
    assert_replicas_have(world, values)
    assert not snapshots


def test_only_one_message_of_archived_entries_is_in_flight(monkeypatch):
    world, leader, _, absent = cluster_without_one_member()
    write_entries(world, leader)
    world.rule([(absent, leader)], BadLine(delay=0.3))
    in_flight, next_append = [], LeaderState.next_append

    def measure(state, peer, *rest, **options):
        message, follower = next_append(state, peer, *rest, **options), state.progress[peer]
        if not follower.is_probing and follower.next_index < state._log.first_index:
            in_flight.append(follower.next_index - follower.match_index - 1)
        return message

    monkeypatch.setattr(LeaderState, "next_append", measure)
    world.start(absent)
    world.timeline.run(8)
    assert max(in_flight) == 2


@pytest.mark.parametrize("fault", ["corrupt", "missing", "missing at start-up"])
def test_member_receives_a_snapshot_if_a_file_is_unreadable(fault, snapshots):
    world, leader, follower, absent = cluster_without_one_member()
    values = write_entries(world, leader)
    for name in (leader, follower):
        path, data = list(archive(world, name).items())[3]
        if fault == "corrupt":
            data[-100] ^= 1
        else:
            world.processes[name].disk.remove(path)
        if fault == "missing at start-up":
            world.kill(name)
            world.start(name)
    world.start(absent)
    assert_replicas_have(world, values)
    assert len(snapshots) == 1
    assert not any(archive(world, name) for name in world.names)


@pytest.mark.parametrize(("entries", "expected_snapshots"), [(30, 0), (70, 1)])
def test_archive_above_its_floor_is_no_larger_than_the_data(entries, expected_snapshots, snapshots, monkeypatch):
    monkeypatch.setattr(raft_archive, "_FLOOR_BYTES", 100_000)
    world, leader, _, absent = cluster_without_one_member()
    values = write_entries(world, leader, entries)
    assert 200_000 < sum(map(len, archive(world, leader).values())) < 430_000
    world.start(absent)
    assert_replicas_have(world, values)
    assert len(snapshots) == expected_snapshots


@pytest.mark.parametrize("limit", ["size_bytes", "capacity_bytes"])
def test_archive_is_removed_when_the_disk_runs_low(limit):
    world, leader, follower, _ = cluster_without_one_member()
    write_entries(world, leader)
    assert archive(world, follower)
    disk = world.processes[follower].disk
    setattr(disk, limit, disk.used_bytes())
    replicas = replicas_of(world, leader)
    replicas.groups[0].propose([b""], replicas.output)
    wait_for(world, lambda: not archive(world, follower), 5)


def test_archive_of_a_discarded_log_is_removed_at_start_up():
    world, leader, follower, absent = cluster_without_one_member()
    write_entries(world, leader, 10)
    world.processes[absent].disk = disk = MemoryDisk()
    for path, data in archive(world, follower).items():
        disk.create(path).append(bytes(data))
    assert archive(world, absent)
    world.start(absent)
    assert world.processes[absent].engine.stats()["raft_archive_bytes"] == 0
    wait_for(world, lambda: not archive(world, absent))
