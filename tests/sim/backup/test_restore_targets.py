"""What a restore does to the settings, the revisions and the other partitions of its keyspaces."""

import pytest

from kvbus.backup.survey import survey_members
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.keyspace import Keyspace
from kvbus.errors import BadRequest, Conflict, NoQuorum, Unauthorized
from tests.sim.support.backups import perform
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.switches import VALUES, cluster, served
from tests.sim.support.worlds import settled_world

GB = 10**9
QUORUMS = {"r": "quorum", "w": "quorum"}
CHOSEN = {"r": "one", "w": "all", "availability": "quorum", "conflicts": "newest", "quota_bytes": GB}
WAYS = [{"overwrite": False}, {"overwrite": False, "prefix": b"key"}, {}, {"if_absent": True}]


def new_cluster(mode="ap", nodes=1, **settings):
    keyspaces = {"default": Keyspace(name="default", mode=mode, **QUORUMS | settings)}
    return settled_world(nodes, seed=2, partitions=4, keyspaces=keyspaces, run_seconds=3)


def restored_into(world, source, **way):
    saved = SavedKeyspace(source)
    saved.use(world)
    saved.restore(**way)
    return saved


def settings_of(world, names, keyspace="default"):
    return {name: getattr(world.keyspace(keyspace), name) for name in names}


def interrupt():
    raise Unauthorized("the credentials were revoked")


@pytest.mark.parametrize("way", WAYS, ids=str)
def test_empty_keyspace_of_a_new_cluster_gets_the_settings_in_the_backup(way):
    source, world = cluster("ap", 1, value_bytes=50_000, **CHOSEN), new_cluster()
    source.client().put("key-large", bytes(40_000))
    restored_into(world, source, **way)
    assert settings_of(world, [*CHOSEN, "value_bytes"]) == CHOSEN | {"value_bytes": 50_000}
    assert world.client().get("key-large").value == bytes(40_000)


@pytest.mark.parametrize("into", [None, "created"])
def test_value_limit_below_the_size_of_the_marker_is_restored(into):
    world = new_cluster()
    restored_into(world, cluster("ap", 1, value_bytes=16), into=into, overwrite=False)
    assert world.keyspace(into or "default").value_bytes == 16


@pytest.mark.parametrize("way", WAYS[1:], ids=str)
def test_keyspace_with_other_keys_keeps_its_settings(way):
    world = new_cluster()
    world.client().put("other", "1")
    before = settings_of(world, CHOSEN)
    saved = restored_into(world, cluster("ap", 1, **CHOSEN), **way)
    assert settings_of(world, CHOSEN) == before
    assert "keeps its settings" in saved.warnings[-1]


def test_empty_keyspace_keeps_what_the_operator_has_chosen_and_its_pair_of_quorums():
    world = new_cluster(r="all", quota_bytes=5 * GB)
    restored_into(world, cluster("ap", 1, **CHOSEN), overwrite=False)
    assert settings_of(world, CHOSEN) == CHOSEN | {"r": "all", "w": "quorum", "quota_bytes": 5 * GB}


@pytest.mark.parametrize(
    ("saved", "chosen"),
    [
        ({"history_ms": 60_000}, {"quota_bytes": GB}),
        ({"history_ms": 60_000}, {"typed": True}),
        ({"quota_bytes": GB}, {"history_ms": 60_000}),
    ],
)
def test_setting_that_excludes_a_chosen_one_does_not_stop_the_restore(saved, chosen):
    world = new_cluster("cp", **chosen)
    restored_into(world, cluster("cp", 1, **saved), overwrite=False)
    assert settings_of(world, saved | chosen) == dict.fromkeys(saved, 0) | chosen


def test_merge_in_place_does_not_bring_back_a_removed_quota():
    world = cluster("ap", 1, quota_bytes=GB)
    saved = SavedKeyspace(world)
    world.client().admin("keyspace", {"name": "default", "quota_bytes": 0})
    world.client().delete_many(VALUES)
    saved.restore(if_absent=True)
    assert served(world).quota_bytes == 0


@pytest.mark.parametrize("way", WAYS, ids=str)
@pytest.mark.parametrize("into", [None, "created"])
def test_repeated_restore_applies_the_settings_that_its_first_run_has_left(into, way):
    def write_first_key():
        if way.get("if_absent"):
            world.client(keyspace=into or "default").put("key-0", "1")

    saved, world = SavedKeyspace(cluster("cp", 1, history_ms=60_000)), new_cluster("cp")
    saved.use(world)
    world.client().admin("keyspace", {"name": "unrelated", "mode": "cp"})
    saved.client.after["put" if way.get("if_absent") else "put_many"] = lambda: (write_first_key(), interrupt())
    with pytest.raises(Unauthorized):
        saved.restore(into, **way)
    assert world.keyspace(into or "default").history_ms == 0
    saved.restore(into, **way)
    assert world.keyspace(into or "default").history_ms == 60_000


def test_restore_in_place_gives_new_revisions_only_to_the_keys_that_it_writes():
    world = cluster("cp")
    client, saved = world.client(), SavedKeyspace(world)
    written, untouched = client.put("key-0", "changed").rev, client.put("lock", "held").rev
    world.stop("n3")
    world.timeline.run(5)
    saved.restore()
    assert served(world, "n1").rev_base == 0
    client.cas("lock", "renewed", rev=untouched)
    with pytest.raises(Conflict):
        client.cas("key-0", "stale", rev=written)


@pytest.mark.parametrize("is_ahead_elsewhere", [False, True])
def test_restore_in_place_raises_the_revisions_of_a_cluster_that_has_gone_back_in_time(is_ahead_elsewhere):
    world = cluster("cp", 1)
    image = world.take_image("n1")
    issued = [world.client().put("key-0", "later").rev for _ in range(10)]
    saved = SavedKeyspace(world)
    world.roll_back("n1", image)
    world.timeline.run(30)
    group_of = {key: world.topology.raft_group_of[world.partition_of("default", key)] for key in VALUES}
    other = next(key for key in VALUES if group_of[key] != group_of[b"key-0"])
    for _ in range(20 * is_ahead_elsewhere):
        world.client().put(other, "after the rollback")
    saved.use(world)
    saved.restore()
    assert world.client().get("key-0").rev > max(issued)


def test_restore_that_raises_revisions_needs_all_members():
    world = new_cluster("cp", 3)
    world.stop("n3")
    world.timeline.run(5)
    with pytest.raises(NoQuorum, match="needs all members"):
        restored_into(world, cluster("cp", 1))
    assert perform(world, survey_members()).keyspaces["default"]["rev_base"] == 0


@pytest.mark.parametrize("placement", ["keys", "tags"])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_restore_of_some_partitions_revives_no_key_of_the_others(mode, placement):
    values = {b"{%d}key" % number: b"1" for number in range(40)}
    world = cluster(mode, 1, values=values, placement=placement)
    saved, client = SavedKeyspace(world), world.client()
    client.delete_many(values)
    saved.restore(if_absent=True, partitions=[1, 3])
    selected = {key for key in values if world.partition_of("default", key) in (1, 3)}
    assert set() < {entry.key for entry in client.scan()} == selected < values.keys()
    with pytest.raises(BadRequest, match="there is no partition 4; this cluster has 0 to 3"):
        saved.restore(if_absent=True, partitions=[4])


def test_restore_of_some_partitions_leaves_the_marker_of_a_wider_one():
    world = cluster("ap", 1)
    saved, client = SavedKeyspace(world), world.client()
    saved.client.before["delete"] = interrupt
    with pytest.raises(Unauthorized):
        saved.restore(if_absent=True, partitions=[1, 2])
    saved.restore(if_absent=True, partitions=[1])
    assert client.get(MARKER_KEY)
    saved.restore(if_absent=True, partitions=[2, 1])
    assert not client.get(MARKER_KEY)
