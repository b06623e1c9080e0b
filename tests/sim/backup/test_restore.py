"""Whole restores into simulated clusters: their effect on applications, and keys that merged beyond a limit."""

from dataclasses import replace
from functools import reduce
from random import Random

import pytest

from kvbus.client.naming import RESULT_PREFIX
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.typed.values import TypedValue
from kvbus.errors import BadRequest, ConfigError, NoQuorum, TooLarge, TooManySiblings, Unauthorized
from kvbus_modes.ap.versions.context import EMPTY, ENTRY
from kvbus_modes.ap.versions.record import encode_one
from kvbus_modes.ap.versions.siblings import merge
from tests.sim.support.backups import back_up, fill
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.switches import VALUES, cluster, switch
from tests.sim.support.watchers import read, start
from tests.sim.support.worlds import settled_world
from tests.unit.ap.typed_replica import Replica

MIB = 1 << 20


def interrupt():
    raise Unauthorized("the credentials were revoked")


def store_merged(world, records):
    """Give the key ``big`` the record that results from concurrent writes on isolated nodes."""
    world.client().put("big", "placeholder", cl="all")
    for process in world.processes.values():
        (key,) = [key for key, _ in process.engine.scan(b"", b"\xff" * 40) if key.endswith(b"big")]
        process.engine.apply([key], [reduce(merge, records)])


def store_merged_set(world, count, member_bytes):
    members = [bytes([number]) * member_bytes for number in range(count)]
    replicas = [Replica(100 + number) for number in range(count)]
    for replica, member in zip(replicas, members, strict=True):
        replica.write(TypedValue(members=frozenset([member])))
    store_merged(world, [replica.record for replica in replicas])
    return set(members)


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("settings", [{}, {"placement": "one", "typed": True}], ids=["plain", "ordered and typed"])
def test_unfinished_restore_is_visible_to_backups_but_not_to_applications(mode, settings):
    world = cluster(mode, 1, values={b"a": b"1"}, **settings)
    client = world.client()
    client.put(b"b", b"2", ttl_ms=600_000)
    saved, earlier_watch = SavedKeyspace(world), start(world.open_shell("n1"))
    world.timeline.run(1)
    saved.client.before["delete"] = interrupt
    with pytest.raises(Unauthorized, match="the restore is unfinished"):
        saved.restore(if_absent=True)
    later_watch = start(world.open_shell("n1"))
    assert back_up(world)[0]["default"].is_restoring
    for page_keys in (1, 10):
        entries = client.scan(with_values=True, with_ttl=True, page_keys=page_keys)
        rows = sorted((entry.key, entry.value, entry.ttl_ms is None) for entry in entries)
        assert rows == [(b"a", b"1", True), (b"b", b"2", False)]
    saved.restore()
    world.timeline.run(1)
    assert dict(read(earlier_watch)) == dict(read(later_watch)) == {b"a": b"1", b"b": b"2"}
    assert not client.get(MARKER_KEY).values


@pytest.mark.parametrize(("value_bytes", "count", "member_bytes"), [(MIB, 2, 900_000), (0, 8, 10_000)])
def test_merged_set_is_restored_after_a_switch_to_cp(value_bytes, count, member_bytes):
    world = cluster("ap", typed=True, value_bytes=value_bytes)
    members = store_merged_set(world, count, member_bytes)
    switch(world)
    saved = SavedKeyspace(world)
    for name, if_absent in (("first", False), ("second", True)):
        saved.restore(name, if_absent=if_absent)
        assert world.client(keyspace=name).members("big") == members


@pytest.mark.parametrize("if_absent", [False, True])
@pytest.mark.parametrize("error", [TooLarge, TooManySiblings])
def test_key_that_no_put_can_store_does_not_block_the_other_keys(error, if_absent):
    world = cluster("ap", 1, typed=error is TooLarge, value_bytes=MIB)
    if error is TooLarge:
        store_merged_set(world, 4, 900_000)
    else:
        dots = [ENTRY.pack(100 + number, 1, 1) for number in range(101)]
        store_merged(world, [encode_one(dot, EMPTY.to_bytes(), 1, None, dot) for dot in dots])
    saved = SavedKeyspace(world)
    with pytest.raises(error, match="all other keys were restored"):
        saved.restore("copy", if_absent=if_absent)
    assert saved.warnings[-1].startswith("the key big of copy")
    assert back_up(world)[0]["copy"].is_restoring
    if error is TooManySiblings:
        with pytest.raises(error, match="all other keys were restored"):
            saved.restore("copy", if_absent=if_absent)
    for fence in world.topology.state.fences:
        world.client().admin("lift_fence", {"fence": fence.id})
    entries = world.client(keyspace="copy").scan(b"key", with_values=True)
    assert {entry.key: entry.value for entry in entries} == VALUES


@pytest.mark.parametrize("settings", [{"conflicts": "newest"}, {"typed": True}], ids=["newest", "typed"])
def test_if_absent_keeps_a_value_that_is_written_after_its_read(settings):
    world = cluster("ap", 1, values={"contested": "old", "missing": "old"}, **settings)
    saved, client = SavedKeyspace(world), world.client()
    client.delete_many(["contested", "missing"])
    read = client.get

    def read_and_write(key, **options):
        reply = read(key, **options)
        if key == b"contested" and not reply.values:
            client.put(key, "new")
        return reply

    saved.client._client.get = read_and_write
    counts = saved.restore(if_absent=True)["default"]
    assert [reply.value for reply in client.get_many(["contested", "missing"])] == [b"new", b"old"]
    assert (counts.restored, counts.present) == (1, 1)


def test_repeat_with_if_absent_completes_only_partly_restored_siblings():
    world, values = cluster("ap", 1, values={}), [b"a", b"b", b"c"]
    client, present = world.client(), {"partial": [b"a", b"b"], "resolved": [b"a"], "changed": [b"a", b"x"]}

    def store(siblings):
        for key, each in siblings.items():
            for number, value in enumerate(each):
                client.put(key, value, ctx=b"" if number else None)

    store(dict.fromkeys(present, values))
    saved = SavedKeyspace(world)
    store(present)
    saved.client.before["delete"] = interrupt
    with pytest.raises(Unauthorized):
        saved.restore(if_absent=True)
    assert {key: sorted(client.get(key).values) for key in present} == present
    saved.restore(if_absent=True)
    assert {key: sorted(client.get(key).values) for key in present} == {**present, "partial": values}


def test_the_small_pages_of_a_keyspace_are_restored_in_one_batch():
    world = settled_world(1, partitions=16)
    rows = fill(world, "default")
    saved = SavedKeyspace(world)
    saved.restore("copy")
    assert saved.client.calls.count("put_many") == 1
    assert back_up(world, keyspaces=["copy"])[1] == {"copy": rows}


def contents(client):
    replies = {entry.key: client.get(entry.key, any_type=True) for entry in client.scan()}
    return {key: (sorted(reply.values), reply.typed_value) for key, reply in replies.items()}


@pytest.mark.parametrize("prefix", [b"", b"a"])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_exact_restore_undoes_random_changes_of_the_selected_keys_and_of_no_others(monkeypatch, mode, prefix):
    monkeypatch.setattr("kvbus.backup.extra_keys._PAGE_KEYS", 3)
    world, rng = cluster(mode, 1, values={}, typed=True), Random(f"{mode} {prefix}")
    client = world.client()

    def change_keys():
        for key in rng.sample([b"%c%d" % (first, number) for first in b"ab" for number in range(20)], 25):
            client.delete(key)
            rng.choice(
                [
                    lambda key: client.put(key, rng.randbytes(2)),
                    lambda key: client.put(key, TypedValue(members=frozenset([rng.randbytes(2)]))),
                    lambda key: client.incr(key, rng.randrange(1, 100)),
                    lambda key: None,
                ]
            )(key)

    change_keys()
    saved, before, counts = SavedKeyspace(world), contents(client), []
    change_keys()
    client.put(RESULT_PREFIX + b"id", b"result")
    changed = contents(client)
    kept = {key: each for key, each in changed.items() if key.startswith(RESULT_PREFIX) or not key.startswith(prefix)}
    saved.client.before["delete"] = interrupt
    with pytest.raises(Unauthorized, match="the restore is unfinished"):
        saved.restore(prefix=prefix, confirm_deletions=counts.append)
    assert {key for key in before if key.startswith(prefix)} <= contents(client).keys(), "it writes before it deletes"
    saved.restore(prefix=prefix, confirm_deletions=counts.append)
    assert contents(client) == {key: each for key, each in before.items() if key.startswith(prefix)} | kept
    assert counts[0] == {"default": len(changed.keys() - before.keys() - kept.keys())} != {"default": 0}
    assert not client.get(MARKER_KEY).values


def test_exact_restore_deletes_the_successor_of_a_value_that_expires_during_the_restore():
    world = cluster("cp", 1, values={})
    client = world.client()
    client.put(b"short", b"saved", ttl_ms=20_000)
    client.put(b"long", b"saved", ttl_ms=600_000)
    saved = SavedKeyspace(world)
    client.put_many({b"short": b"bad", b"long": b"bad"}, raise_on_error=True)
    saved.restore(confirm_deletions=lambda counts: world.timeline.run(30))
    assert {entry.key: entry.value for entry in client.scan(with_values=True)} == {b"long": b"saved"}


@pytest.mark.parametrize("obstacle", ["degraded backup", "degraded scan", "declined"])
def test_exact_restore_changes_nothing_unless_it_knows_and_may_delete_the_extra_keys(monkeypatch, obstacle):
    monkeypatch.setattr("kvbus.backup.page_writer._BACKOFF_SECONDS", ())
    world = cluster("ap", values={b"a": b"saved"})
    saved, client = SavedKeyspace(world), world.client("n1")
    client.put_many({b"a": b"new", b"b": b"new"}, raise_on_error=True, w=3)

    def confirm(counts):
        if obstacle == "declined":
            raise ConfigError("declined")

    def lose_two_members():
        world.kill("n2")
        world.kill("n3")
        world.timeline.run(5)

    if obstacle == "degraded backup":
        keyspaces = saved._manifest.keyspaces
        keyspaces["default"] = replace(keyspaces["default"], is_degraded=True)
    elif obstacle == "degraded scan":
        saved.client.before["scan_page"] = lose_two_members
    with pytest.raises((ConfigError, NoQuorum), match=r"is degraded|too few replicas|declined"):
        saved.restore(confirm_deletions=confirm)
    assert [client.get(key).value for key in (b"a", b"b", MARKER_KEY)] == [b"new", b"new", None]


def test_exact_restore_of_a_tag_changes_only_its_keys_in_all_collections():
    keys = [b"cart/{anna}", b"order/{anna}#1#", b"cart/{ben}", b"{ben}/{anna}", b"anna"]
    world = cluster("cp", 1, values=dict.fromkeys(keys, b"good"), placement="tags")
    saved, client = SavedKeyspace(world), world.client()
    client.put_many(dict.fromkeys([*keys, b"new/{anna}", b"new/{ben}"], b"later"))
    saved.restore(tag=b"anna", confirm_deletions=len)
    expected = dict.fromkeys(keys[:2], b"good") | dict.fromkeys([*keys[2:], b"new/{ben}"], b"later")
    assert {each.key: each.value for each in client.scan(with_values=True)} == expected
    assert saved.changes == {"default": (2, 1)}


def test_tag_is_restored_without_options_if_only_other_tags_have_keys():
    world = cluster("cp", 1, values={b"{anna}": b"1", b"{ben}": b"1"})
    saved, client = SavedKeyspace(world), world.client()
    client.delete("{anna}")
    assert saved.restore(tag=b"anna", overwrite=False)["default"].restored == 1
    with pytest.raises(BadRequest, match="already has keys"):
        saved.restore(tag=b"ben", overwrite=False)


def test_only_the_cp_keys_that_differ_are_counted_and_written():
    world = cluster("cp", 1, values=dict.fromkeys([b"same", b"changed", b"deleted", b"gained a ttl"], b"1"))
    client = world.client()
    client.put_many(dict.fromkeys([b"same ttl", b"longer ttl", b"lost its ttl"], b"1"), ttl_ms=600_000)
    saved = SavedKeyspace(world)
    client.put("changed", "2"), client.delete("deleted"), client.put("lost its ttl", "1")
    client.touch("gained a ttl", 600_000), client.touch("longer ttl", 900_000)
    revisions = [each.rev for each in client.get_many(["same", "same ttl"])]
    assert saved.restore(confirm_deletions=len)["default"].restored == 7
    assert saved.changes == {"default": (5, 0)}
    assert [each.rev for each in client.get_many(["same", "same ttl"])] == revisions
    saved.restore(confirm_deletions=len)
    assert saved.changes == {"default": (0, 0)}


def test_exact_restore_counts_every_saved_key_of_an_ap_keyspace():
    saved = SavedKeyspace(cluster("ap", 1, values={b"a": b"1", b"b": b"1"}))
    saved.restore(confirm_deletions=len)
    assert saved.changes == {"default": (2, 0)}
