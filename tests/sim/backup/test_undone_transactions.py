"""The id of a transaction does not replay after a restore that may have undone the transaction."""

from contextlib import nullcontext

import pytest

from kvbus import BadRequest, Client, PossiblyUndone, Unauthorized
from kvbus.client.api.operation import Operation
from kvbus.client.api.requests import edit_members
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.switches import cluster, switch


def shop(nodes=1):
    # The tenants share a partition.
    return cluster("cp", nodes, values={b"anna/balance": b"100", b"ben/balance": b"100"}, placement="one")


def pay(client, tenant, event="event"):
    return client.txn(put={f"{tenant}/balance": "70"}, id=f"{tenant}/{event}")


def assert_unknown(client, tenant, event="event"):
    with pytest.raises(PossiblyUndone, match="new id") as caught:
        pay(client, tenant, event)
    assert not caught.value.definite


@pytest.mark.parametrize("confirm_deletions", [None, len], ids=["overwrite", "exact"])
def test_only_earlier_ids_on_restored_keys_stop_replaying(confirm_deletions):
    world = shop(3)
    saved, client = SavedKeyspace(world), world.client()
    pay(client, "anna"), pay(client, "ben")
    saved.restore(prefix=b"anna/", confirm_deletions=confirm_deletions)
    for name in world.members():
        assert_unknown(world.client(name), "anna")
    assert client.get("anna/balance").value == b"100"
    assert pay(client, "ben").replayed
    assert [pay(client, "anna", "again").replayed for _ in range(2)] == [False, True]
    saved.restore(prefix=b"ben/")
    assert_unknown(client, "anna")
    assert_unknown(client, "ben")
    assert pay(client, "anna", "again").replayed
    assert saved.warnings == []


def test_restore_of_missing_keys_leaves_the_ids_of_puts_valid():
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    pay(client, "anna")
    saved.restore(if_absent=True)
    assert pay(client, "anna").replayed


def revoke(client, tenant, event="revoke"):
    return client.txn(delete=[f"{tenant}/balance"], id=f"{tenant}/{event}")


@pytest.mark.parametrize("if_absent", [False, True], ids=["empty keyspace", "if absent"])
def test_deletion_of_a_revived_key_does_not_replay(if_absent):
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    revoke(client, "anna"), revoke(client, "ben")
    saved.restore(prefix=b"anna/", if_absent=if_absent, overwrite=False)
    client.put("ben/balance", "created again")
    with pytest.raises(PossiblyUndone):
        revoke(client, "anna")
    assert revoke(client, "ben").replayed
    assert not revoke(client, "anna", "again").replayed
    assert revoke(client, "anna").replayed
    client.put("anna/balance", "created again")
    assert revoke(client, "anna", "again").replayed


def test_deletion_during_a_restore_of_missing_keys_does_not_replay_if_it_is_undone():
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    saved.client.after["put"] = lambda: revoke(client, "anna")
    saved.restore(if_absent=True)
    assert client.get("anna/balance").value == b"100"
    with pytest.raises(PossiblyUndone):
        revoke(client, "anna")


def test_repetition_that_would_delete_an_older_key_replays_after_a_restore_of_missing_keys():
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    client.put("anna/first", "1")
    client.txn(delete=["anna/first"], id="anna/revoke")
    saved.restore(if_absent=True)
    assert revoke(client, "anna").replayed


def test_removal_of_the_last_member_does_not_replay_after_its_set_has_returned():
    world = cluster("cp", 1, values={}, typed=True)
    client = world.client()
    client.add("emptied", "a"), client.add("kept", "a", "b")
    saved = SavedKeyspace(world)

    def remove(key):
        # Only the wire protocol lets a caller choose the id of an edit.
        params = client._defaults.with_fields((("once", b"removal"),))
        return client._one(edit_members(Operation, params, "remove", key, ["a"], {}))

    remove("emptied"), remove("kept")
    saved.restore(if_absent=True)
    with pytest.raises(PossiblyUndone):
        remove("emptied")
    assert remove("kept").removed == 1


def test_restore_of_missing_keys_does_not_replace_the_record_of_an_overwrite():
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    pay(client, "anna")
    saved.restore(prefix=b"anna/")
    saved.restore(if_absent=True)
    assert_unknown(client, "anna")


def test_interrupted_restore_counts():
    def interrupt():
        raise Unauthorized("the credentials were revoked")

    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    pay(client, "anna")
    saved.client.before["put_many"] = interrupt
    with pytest.raises(Unauthorized, match="unfinished"):
        saved.restore()
    client.admin("lift_fence", {"fence": world.topology.state.fences[0].id})
    assert_unknown(client, "anna")


def test_restore_counts_after_a_restart_and_a_switch_back_to_cp():
    world = shop()
    pay(world.client(), "anna"), pay(world.client(), "ben")
    switch(world)
    SavedKeyspace(world).restore(prefix=b"anna/")
    switch(world)
    world.kill("n1")
    world.start("n1")
    world.timeline.run(10)
    assert_unknown(world.client(), "anna")
    assert pay(world.client(), "ben").replayed


@pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": "cp"})
def test_client_with_retry_writes_raises_at_once(kvbus_cluster):
    with Client.from_url(kvbus_cluster.url(), retry_writes=True) as client:
        pay(client, "anna")
        client.admin("record_restore", {"keyspaces": ["default"], "prefix": b"", "epoch": 0})
        started_at = kvbus_cluster.now()
        assert_unknown(client, "anna")
        assert kvbus_cluster.now() - started_at < client.deadline_ms / 1000 / 10


def test_repeated_request_and_unknown_keyspace_change_nothing():
    client = shop().client()
    fields = {"keyspaces": ["default"], "prefix": b"", "epoch": 0}
    epoch = client.admin("record_restore", fields)["epoch"]
    for change in ({}, {"keyspaces": ["missing"], "epoch": epoch}):
        assert client.admin("record_restore", fields | change)["epoch"] == epoch
    for change in ({"keyspaces": "default"}, {"prefix": "text"}, {"epoch": "1"}):
        with pytest.raises(BadRequest):
            client.admin("record_restore", fields | change)


@pytest.mark.parametrize("typed", [False, True])
def test_undone_increment_does_not_report_its_old_sum(typed):
    world = cluster("cp", 3, values={b"balance": b"100"}, typed=typed)
    saved, client = SavedKeyspace(world), world.client()
    assert client.incr("balance", 50, id="payment") == 150
    saved.restore(confirm_deletions=len)
    for name in world.members():
        with pytest.raises(PossiblyUndone, match="new id"):
            world.client(name).incr("balance", 50, id="payment")
    assert [client.incr("balance", 50, id="again") for _ in range(2)] == [150, 150]


@pytest.mark.parametrize(("prefix", "is_undone"), [(b"{anna}/order/", True), (b"{an", True), (b"{ben}/", False)])
@pytest.mark.parametrize("cart", [b"{anna}/cart", b"anna"])
def test_repetition_that_writes_nothing_counts_every_restore_that_can_select_its_tag(cart, prefix, is_undone):
    def checkout(t):
        if t.get(cart) is not None:
            t.delete(cart), t.put("{anna}/order/1", "tea")

    world = cluster("cp", 1, values={cart: b"tea", b"{anna}/order/0": b"", b"{ben}/cart": b""}, placement="tags")
    saved, client = SavedKeyspace(world), world.client()
    client.transact(checkout, id="checkout")
    saved.restore(prefix=prefix, confirm_deletions=len)
    with pytest.raises(PossiblyUndone) if is_undone else nullcontext():
        client.transact(checkout, id="checkout")
    assert client.exists("{anna}/order/1") is not is_undone


def test_repetition_that_writes_nothing_has_only_its_own_key_under_the_placement_keys():
    world = cluster("cp", 1, values={b"anna/balance": b"100", b"ben/balance": b"100"})
    saved, client = SavedKeyspace(world), world.client()
    pay(client, "anna"), pay(client, "ben")
    saved.restore(prefix=b"anna/")
    assert client.txn(get=["ben/balance"], id="ben/event").replayed
    with pytest.raises(PossiblyUndone):
        client.txn(get=["anna/balance"], id="anna/event")


def tenants(nodes=1):
    values = {b"%s/{%s}" % (kind, name): b"100" for kind in (b"cart", b"order") for name in (b"anna", b"ben")}
    world = cluster("cp", nodes, values=values, placement="tags")
    saved, client = SavedKeyspace(world), world.client()
    for name in ("anna", "ben"):
        client.txn(put={f"cart/{{{name}}}": "70"}, id="event")
    return world, saved, client


@pytest.mark.parametrize("repetition", [{"put": {"cart/{%s}": "70"}}, {"get": ["cart/{%s}"]}], ids=["write", "read"])
def test_restore_of_a_tag_keeps_the_ids_of_other_tags(repetition):
    def repeat(name):
        ((kind, keys),) = repetition.items()
        arguments = {key % name: "70" for key in keys}
        return client.txn(**{kind: arguments if kind == "put" else [*arguments]}, id="event")

    world, saved, client = tenants()
    saved.restore(tag=b"anna")
    world.kill("n1")
    world.start("n1")
    world.timeline.run(10)
    assert repeat("ben").replayed
    with pytest.raises(PossiblyUndone):
        repeat("anna")
