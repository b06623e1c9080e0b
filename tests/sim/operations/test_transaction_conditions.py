"""The conditions of a transaction on a key that has stayed missing, and on a key's expiry time."""

import pytest

from kvbus import BadRequest, TxnConflict
from tests.sim.support.transaction_cluster import cluster, leader


@pytest.fixture(scope="module")
def world():
    return cluster()


def missing_since(client, revisions):
    return client.txn(expect=dict.fromkeys(revisions, 0), missing_since=revisions).rev


def test_next_leader_knows_which_keys_have_stayed_missing():
    world = cluster()
    first = leader(world)
    client = world.client(next(name for name in world.processes if name != first))
    client.put("{a}expired", "v", ttl_ms=1)
    client.delete("{a}deleted")
    since = missing_since(client, {"{a}lock": 0, "{a}expired": 0, "{a}deleted": 0})
    client.put("{a}lock", "v")
    client.delete("{a}lock")
    world.kill(first)
    world.timeline.run(5)
    assert missing_since(client, {"{a}expired": since, "{a}deleted": since, "{a}never": since}) > since
    with pytest.raises(TxnConflict, match="lock may have existed since") as conflict:
        missing_since(client, {"{a}never": since, "{a}lock": since})
    assert conflict.value.unmet == [b"{a}lock"]


def test_restart_of_all_nodes_forgets_no_removal_unnoticed():
    world = cluster()
    client = world.client()
    since = missing_since(client, {"lock": 0})
    client.put("lock", "v")
    client.delete("lock")
    world.timeline.run(5)
    for name in world.names:
        world.kill(name)
    for name in world.names:
        world.start(name)
    world.timeline.run(8)
    with pytest.raises(TxnConflict):
        missing_since(client, {"lock": since})
    assert missing_since(client, {"lock": missing_since(client, {"lock": 0})})


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
@pytest.mark.parametrize("ttl_ms", [None, 60_000])
def test_expiry_time_of_a_read_holds_until_a_touch(world, node, ttl_ms):
    with world.client(node) as client:
        client.put("k", "v", ttl_ms=ttl_ms)
        read = client.get("k", with_ttl=True)
        assert client.get_many(["other", "k"], with_ttl=True)[1].expires_at_ms == read.expires_at_ms
        conditions = {"expect": {"k": read.rev}, "expect_expiry": {"k": read.expires_at_ms or 0}}
        world.timeline.run(1)
        assert client.txn(**conditions).rev is None
        client.touch("k", 60_000)
        with pytest.raises(TxnConflict, match="k has another expiry time"):
            client.txn(**conditions, delete=["k"])


@pytest.mark.parametrize(
    ("expect", "name"),
    [
        ({"j": 0}, "missing_since"),
        ({"k": 1}, "missing_since"),
        ({"j": 1}, "expect_expiry"),
        ({"k": 0}, "expect_expiry"),
    ],
)
def test_further_condition_needs_a_fitting_revision_in_expect(world, expect, name):
    with world.client() as client, pytest.raises(BadRequest, match=f"an item of {name} must be .* in expect"):
        client.txn(expect=expect, **{name: {"k": 0}})


@pytest.mark.parametrize(("before_ms", "after_ms"), [(30_000, 900_000), (None, 900_000), (30_000, None)])
def test_transact_runs_again_if_a_touch_has_changed_a_ttl_that_it_has_read(world, before_ms, after_ms):
    def record_ttl(t):
        seen.append(t.ttl_ms("{a}session"))
        t.put("{a}report", "done")
        if len(seen) == 1:
            other.touch("{a}session", after_ms)

    with world.client() as client, world.client() as other:
        seen = []
        other.put("{a}session", "v", ttl_ms=before_ms)
        client.transact(record_ttl)
    assert seen == pytest.approx([before_ms, after_ms], abs=1000)


@pytest.mark.parametrize(
    ("exists", "change", "result"),
    [
        (True, lambda other: other.put("k", "new"), (b"new", False, False)),
        (True, lambda other: other.touch("k", 9000), (b"old", True, True)),
        (False, lambda other: other.put("k", "new", ttl_ms=9000), (None, False, False)),
    ],
)
def test_transact_that_only_reads_one_key_sees_one_state_of_it(world, exists, change, result):
    def read(t):
        value, has_ttl = t.get("k"), t.ttl_ms("k") is not None
        while changes:
            changes.pop()(other)
        return value, has_ttl, t.ttl_ms("k") is not None

    with world.client() as client, world.client() as other:
        changes = [change]
        other.txn(**{"put": {"k": "old"}} if exists else {"delete": ["k"]})
        assert client.transact(read) == result


def test_transact_reports_a_function_that_touches_a_key_whose_ttl_it_has_read(world):
    def extend(t):
        client.touch("{a}session", t.ttl_ms("{a}session") + 1000)
        t.put("{a}report", "done")

    with world.client() as client:
        client.put("{a}session", "v", ttl_ms=30_000)
        with pytest.raises(RuntimeError, match="conflicts with itself"):
            client.transact(extend)
