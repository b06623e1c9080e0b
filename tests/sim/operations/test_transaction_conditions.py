"""The conditions of a transaction on a key that has stayed missing, and on a key's expiry time."""

import pytest

from kvbus import BadRequest, TxnConflict, Unsupported
from kvbus.wire import request_options
from tests.sim.old_members import run_old_version
from tests.sim.transaction_cluster import cluster, leader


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


@pytest.mark.parametrize(("revision", "name"), [(0, "missing_since"), (1, "expect_expiry")])
def test_older_member_makes_the_call_fail_with_the_upgrade(monkeypatch, revision, name):
    run_old_version(monkeypatch, "n3")
    client, conditions = cluster().client("n1"), {"expect": {"k": revision}, name: {"k": 0}}
    with pytest.raises(Unsupported, match="not supported by n3; upgrade kvbus"):
        client.txn(**conditions)
    monkeypatch.setitem(request_options._FIELDS, "txn", request_options._FIELDS["txn"] - {name})
    with pytest.raises(Unsupported, match="upgrade kvbus on all members"):
        client.txn(**conditions)
    assert client.txn(put={"k": "v"}, **{name: {}}).rev
