"""Backups and followers archive the changes of a history."""

from dataclasses import replace
from random import Random
from unittest.mock import ANY

import pytest

from kvbus.backup import archiver
from kvbus.backup.bucket_errors import ExpiredCredentials
from kvbus.backup.periods import prune_archives
from kvbus.backup.repository import Repository
from kvbus.backup.steps import Sleep
from kvbus.cli.backup.create import apply_keep
from kvbus.core.backup.changes import DELETE, PUT, TOUCH
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.errors import NoQuorum, Overloaded
from kvbus.node.backup.handler import BackupHandler
from kvbus.sim.disk import MemoryDisk
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.backups import perform
from tests.sim.support.followed_cluster import FollowedCluster
from tests.sim.support.node_requests import ask, order

KEYS = [*"abcdefgh"]
HOUR_MS = 3_600_000


@pytest.fixture
def cluster(tmp_path):
    return FollowedCluster(tmp_path)


@pytest.fixture
def single(tmp_path):
    return FollowedCluster(tmp_path, nodes=1)


def test_archive_has_touches_and_all_expiry_times_but_a_feed_has_no_touches(single):
    single.put("{t}old", "{t}gone")
    single.back_up()
    with single.client() as client:
        cursor = next(client.changes("")).cursor
        client.transact(lambda t: (t.put("{t}new", "v", ttl_ms=HOUR_MS), t.delete("{t}gone")))
        client.touch("{t}old", 2 * HOUR_MS)
        client.touch("{t}new", None)
        fed = next(batch.changes for batch in client.changes("", cursor) if batch.changes)
    single.back_up()
    hours = [(*row, ms and round((ms - single.now_ms()) / HOUR_MS)) for *row, ms in single.changes(0)]
    assert sorted(hours[:2]) == [(b"{t}gone", DELETE, b"", 0), (b"{t}new", PUT, b"v", 1)]
    assert hours[2:] == [(b"{t}old", TOUCH, b"", 2), (b"{t}new", TOUCH, b"", 0)]
    assert sorted((each.key, each.value) for each in fed) == [(b"{t}gone", None), (b"{t}new", b"v")]


@pytest.mark.parametrize("placement", ["keys", "tags", "one"])
def test_backups_alone_cover_all_times_since_the_oldest(tmp_path, placement):
    cluster = FollowedCluster(tmp_path, placement=placement)
    for keys in (["early"], KEYS[:4], KEYS[4:]):
        cluster.put(*keys)
        cluster.back_up()
    assert (cluster.keys(0), cluster.keys(1), cluster.keys(2)) == (KEYS, KEYS[4:], [])
    ((from_ms, to_ms),) = cluster.periods()
    assert from_ms == cluster.manifests[0].ended_at_ms
    assert to_ms >= cluster.manifests[2].ended_at_ms
    assert (cluster.warnings, cluster.problems()) == ([], [])
    assert cluster.reported_ms() == 0, "a nightly backup must not arm the alert of a follower"


def test_backup_waits_for_a_history_that_has_just_been_enabled(tmp_path):
    cluster = FollowedCluster(tmp_path, history_ms=0)
    assert ask(cluster.world, "n1", "admin.keyspace", name="app", history_ms=60_000)["ok"]
    perform(cluster.world, cluster.full_backup())
    assert cluster.manifests[0].keyspaces["app"].cut


def test_trimmed_history_begins_a_new_period_after_the_next_backup(single):
    single.back_up()
    single.put(*KEYS)
    single.run(65)
    single.back_up()
    single.put("late")
    single.back_up()
    assert [from_ms for from_ms, _ in single.periods()] == [each.ended_at_ms for each in single.manifests[:2]]
    assert (single.keys(0), single.keys(1), single.problems()) == ([], ["late"], [])
    (warning,) = single.warnings
    assert "raise the keyspace's history_ms" in warning


def test_follower_takes_one_backup_and_resumes_after_it_was_killed(cluster):
    kill = cluster.follow()
    cluster.put(*KEYS[:4])
    cluster.run(2)
    kill()
    cluster.put(*KEYS[4:])
    written_ms = cluster.now_ms()
    cluster.follow()
    assert (len(cluster.manifests), cluster.keys(), cluster.warnings) == (1, KEYS, [])
    ((_, to_ms),) = cluster.periods()
    assert written_ms <= to_ms == cluster.reported_ms()


def test_two_followers_overlap(cluster):
    cluster.follow(4.5)
    cluster.follow()
    for key in KEYS:
        cluster.put(key)
        cluster.run(0.4)
    cluster.run(2)
    assert (len(cluster.manifests), cluster.keys(), cluster.problems(), len(cluster.periods())) == (1, KEYS, [], 1)


def test_idle_keyspace_gets_an_object_each_minute(single):
    single.follow(125)
    assert len([*single.archive().names()]) == 2
    assert single.now_ms() - 6000 < single.periods()[0][1] == single.reported_ms()


def test_backlog_is_split_into_objects(tmp_path, monkeypatch):
    single = FollowedCluster(tmp_path, nodes=1, value_bytes=1 << 20)
    monkeypatch.setattr(archiver, "_OBJECT_BYTES", 1 << 20)
    monkeypatch.setattr(archiver, "_READS_PER_ROUND", 2)
    single.back_up()
    single.put(*KEYS, value=bytes(600_000))
    single.back_up()
    archive = single.archive()
    sizes = [sum(len(page) for _, page in archive.read(name).pages) for name in archive.names()]
    assert (single.keys(0), len(single.periods())) == (KEYS, 1)
    assert max(sizes) < 2 << 20


def test_follower_outlasts_a_failing_store(single):
    # The follower records the keyspaces' definitions within five seconds of its first backup.
    single.follow(8)
    single.store.is_failing = True
    single.put(*KEYS)
    single.run(5)
    single.store.is_failing = False
    single.run(2)
    assert single.keys() == KEYS
    assert single.warnings == ["changes cannot be archived: the store is down; retrying", "changes are archived again"]


@pytest.mark.parametrize("folder", ["changes", "definitions"])
def test_follower_exits_when_its_credentials_have_expired(single, monkeypatch, folder):
    def write(to_folder, name, data):
        if to_folder.startswith(folder):
            raise ExpiredCredentials("the token has expired")

    def change_key_and_setting():
        single.put("a")
        assert ask(single.world, "n1", "admin.keyspace", name="default", quota_bytes=1 << 30)["ok"]
        single.run(10)

    single.follow()
    monkeypatch.setattr(single.store, "write", write)
    with pytest.raises(ExpiredCredentials):
        change_key_and_setting()


@pytest.mark.parametrize("is_following", [False, True])
def test_archiving_fails_if_no_leader_returns_changes(single, monkeypatch, is_following):
    def refuse(*arguments):
        raise Overloaded("the node is busy")

    single.follow() if is_following else single.back_up()
    monkeypatch.setattr(BackupHandler, "_export_changes", refuse)
    with pytest.raises(NoQuorum, match="no leader has returned the changes of app"):
        single.back_up()
    single.run(3)
    assert len(single.warnings) == is_following


def test_follower_with_a_long_interval_takes_only_one_backup(single):
    def slow_backup():
        yield Sleep(12)
        yield from single.full_backup()

    SimulatedDriver(single.world, Random(1)).run(single.follower().follow(60, slow_backup), pytest.fail)
    single.run(40)
    assert len(single.manifests) == 1


def test_follower_resumes_before_a_damaged_last_object(single, tmp_path):
    single.back_up()
    single.put(*KEYS)
    single.back_up()
    archive, names = single.archive(), sorted(single.archive().names())
    for name in names[1:]:
        (tmp_path / archive.folder / str(name)).write_bytes(b"damaged")
    assert any("its checksum does not match" in problem for _, problem in single.problems())
    single.follow()
    for name in names[1:]:
        archive.delete(name)
    assert (single.keys(0), single.problems(), len(single.periods())) == (KEYS, [], 1)


@pytest.mark.parametrize("deleted", [0, 1])
def test_verification_finds_a_missing_object_and_a_follower_takes_a_backup_after_it(single, deleted):
    kill = single.follow()
    for key in KEYS[:3]:
        single.put(key)
        single.run(2)
    kill()
    single.archive().delete(sorted(single.archive().names())[deleted])
    ((backup, problem),) = single.problems()
    assert backup == single.manifests[0].name
    assert "lacks changes of app after" in problem
    single.follow()
    assert len(single.manifests) == 2


def test_follower_replaces_a_newest_backup_whose_cut_precedes_the_archive(single):
    perform(single.world, single.full_backup())
    slow = single.manifests.pop()
    single.put("between the cuts")
    single.follow()
    single.manifests.append(replace(slow, ended_at_ms=single.now_ms()))
    single.follow()
    single.put("late")
    single.run(2)
    first, _, last = single.manifests
    assert [from_ms for from_ms, _ in single.periods()] == [first.ended_at_ms, last.ended_at_ms]


def test_follower_replaces_a_backup_during_which_an_object_is_missing(single):
    kill = single.follow()
    for key in KEYS[:3]:
        single.put(key)
        single.run(2)
    kill()
    first, second, *_ = sorted(single.archive().names())
    single.manifests[0] = replace(single.manifests[0], ended_at_ms=second.to_ms)
    single.archive().delete(first)
    single.follow()
    assert len(single.manifests) == 2


def test_follower_does_not_wait_for_a_group_without_a_leader(tmp_path):
    cluster = FollowedCluster(tmp_path, nodes=5, raft_groups=8)
    cluster.back_up()
    cluster.put(*KEYS)
    world, down = cluster.world, cluster.world.voters("app", b"a")[:2]
    available = [key for key in KEYS if not {*down} <= {*world.voters("app", key.encode())}]
    killed_ms = cluster.now_ms()
    for name in down:
        world.kill(name)
    cluster.follow(15)
    assert available
    assert cluster.keys() == available
    assert cluster.periods()[0][1] < killed_ms, "the time must not advance without all groups"


def test_deposed_leader_gives_no_mark(cluster):
    cluster.back_up()
    cut, world = cluster.manifests[0].keyspaces["app"].cut, cluster.world

    def groups(name):
        return [group for group, *_ in ask(world, name, "admin.changes", ks="app", origin=cut.origin)["changes"]]

    leader = next(filter(groups, world.names))
    world.partition(f"{leader} | {','.join(name for name in world.names if name != leader)}")
    assert groups(leader) == []


@pytest.mark.parametrize("adopts", [False, True])
def test_rollback_begins_a_new_period_and_mixes_no_changes(cluster, adopts):
    world, kill = cluster.world, cluster.follow()
    images = {name: world.take_image(name) for name in world.names}
    cluster.put(*KEYS)
    cluster.run(2)
    kill()
    for name in world.names:
        world.kill(name)
    for name in world.names:
        world.processes[name].disk = images[name].kill()
        if adopts:
            world.adopt(name, "token")
    for name in world.names:
        world.start(name)
    cluster.run(20)
    cluster.put(*(f"other{number}" for number in range(30)))
    cluster.follow()
    cluster.put("late")
    cluster.run(2)
    assert (cluster.keys(0), cluster.keys(1), len(cluster.periods()), cluster.problems()) == (KEYS, ["late"], 2, [])
    assert (cluster.archive(0).folder != cluster.archive(1).folder) == adopts


def test_follower_takes_no_backup_while_data_is_lost_and_one_after_the_loss_was_accepted(tmp_path):
    cluster = FollowedCluster(tmp_path, nodes=5)
    world, kill = cluster.world, cluster.follow()
    cluster.put(*KEYS)
    cluster.run(2)
    kill()
    owners = world.voters("app", b"a")
    for name in owners:
        world.kill(name)
    cluster.run(10)
    for name in owners:
        world.roll_back(name, MemoryDisk())
    cluster.run(20)
    cluster.follow(10)
    assert len(cluster.manifests) == 1
    order(world, "n1", "accept_loss", epoch=ask(world, "n1", "topology")["losses"]["epoch"])
    cluster.run(20)
    cluster.put("late")
    cluster.run(2)
    assert [each.degraded for each in cluster.manifests] == [[], []]
    assert (cluster.keys(0), cluster.keys(1), len(cluster.periods())) == (KEYS, ["late"], 2)


def test_follower_takes_a_backup_after_the_time_went_back(single):
    single.follow()
    clock = single.world.processes["n1"].clock
    for jump_ms in (HOUR_MS, -HOUR_MS):
        clock.jump_ms(jump_ms)
        single.put(f"k{jump_ms}")
        single.run(8)
    single.put("late")
    single.run(2)
    assert (len(single.manifests), single.keys()) == (2, ["late"])
    assert single.periods()[-1][1] <= single.now_ms()


def test_follower_waits_with_its_backup_during_a_restore(single):
    single.put(MARKER_KEY)
    single.follow(12)
    assert single.manifests == []
    assert single.warnings == ["the full backup waits until the restore into app has finished"]
    with single.client() as client:
        client.delete(MARKER_KEY)
    single.run(8)
    assert [each.degraded for each in single.manifests] == [[]]


def test_new_keyspace_gets_a_backup_and_a_dropped_one_keeps_its_last_mark(single):
    single.follow()
    assert ask(single.world, "n1", "admin.keyspace", name="new", mode="cp", history_ms=60_000)["ok"]
    single.run(8)
    assert [sorted(each.keyspaces) for each in single.manifests] == [["app", "default"], ["app", "default", "new"]]
    dropped_ms = single.now_ms()
    assert ask(single.world, "n1", "admin.drop_keyspace", name="app")["ok"]
    single.run(3)
    assert single.periods()[0][1] == pytest.approx(dropped_ms, abs=1500)


@pytest.mark.parametrize(
    ("keyspaces", "warning"),
    [(["ap"], "waiting for keyspace 'ap'; there are: app, default"), (["default"], "keyspace default has no history")],
)
def test_follower_names_a_keyspace_that_it_cannot_archive(single, keyspaces, warning):
    single.follow(keyspaces=keyspaces)
    assert [each[: len(warning)] for each in single.warnings] == [warning]


def test_retention_keeps_the_changes_since_the_oldest_backup_and_the_last_object(single):
    for keys in (["early"], KEYS[:4], KEYS[4:]):
        single.put(*keys)
        single.run(1)
        single.back_up()
        single.run(1)
    count, deleted = len([*single.archive().names()]), [single.manifests.pop(0)]
    prune_archives(single.store, single.manifests, deleted, single.now_ms())
    assert len([*single.archive().names()]) < count
    assert (single.keys(0), single.problems()) == (KEYS[4:], [])
    assert [from_ms for from_ms, _ in single.periods()] == [single.manifests[0].ended_at_ms]


def test_last_backup_of_a_dropped_keyspace_keeps_only_the_changes_of_that_keyspace(single, tmp_path):
    assert ask(single.world, "n1", "admin.keyspace", name="gone", mode="cp", history_ms=60_000)["ok"]
    repository, starts_ms = Repository(str(tmp_path)), []
    for key in KEYS[:5]:
        single.put(key)
        single.back_up()
        new, earlier = single.manifests[-1], repository.names()
        repository.write_manifest(new)
        apply_keep(repository, 2, new, earlier, [*new.keyspaces])
        single.manifests[:] = repository.catalog()[0].manifests
        starts_ms.append(single.periods()[0][0])
        assert single.problems() == []
        if key == "a":
            single.run(1)
            assert ask(single.world, "n1", "admin.drop_keyspace", name="gone")["ok"]
        single.run(1)
    spared, oldest, _ = single.manifests
    assert starts_ms[:2] == [spared.ended_at_ms] * 2
    assert single.periods() == [(oldest.ended_at_ms, ANY), (spared.ended_at_ms, ANY)]
    assert min(name.to_ms for name in single.archive().names()) >= oldest.taken_at_ms


def test_retention_deletes_a_history_without_backups_unless_its_first_may_be_running(single):
    single.back_up()
    archive = single.archive()
    prune_archives(single.store, [], [], single.now_ms())
    assert [*archive.names()]
    prune_archives(single.store, [], [], single.now_ms() + 25 * HOUR_MS)
    assert not [*archive.names()]
    single.back_up()
    prune_archives(single.store, [], single.manifests, single.now_ms())
    assert not [*archive.names()]


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"after": [[0, 1, 2]]}, "bad_request"),
        ({"after": [[0, 1, 2**64 - 1, 0]]}, "bad_request"),
        ({"after": b""}, "bad_request"),
        ({"after": [[0, 1, 2, 3]]}, "history_lost"),
        ({"origin": [1, 2]}, "stale_epoch"),
        ({"ks": "default"}, "unsupported"),
    ],
)
def test_invalid_request_for_changes_is_refused(single, fields, code):
    request = {"ks": "app", "origin": [single.world.keyspace("app").space, 0], **fields}
    assert ask(single.world, "n1", "admin.changes", **request)["error"]["code"] == code
