"""A restore fences the keys that it replaces, so it cannot undo an acknowledged write."""

import asyncio
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from kvbus import BadRequest, LockTimeout, NoQuorum, RequestTimeout, Unauthorized, Unsupported
from kvbus.backup import fence, restore
from kvbus.backup.abandon import abandon
from kvbus.backup.fence import lift_fences
from kvbus.client.api.lease import Lease, lock_settings
from kvbus.consensus.leader import LeaderState
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.backup.selection import KeySelection
from kvbus.core.topology.features import REQUIRED
from kvbus.core.topology.fences import RestoreFence
from tests.sim.support.backups import back_up, perform
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.old_members import run_old_version
from tests.sim.support.saved_keyspace import SavedKeyspace, ScanningClient, client_of
from tests.sim.support.switches import cluster

ACME = [b"ticket/{acme}/%d" % number for number in range(4)]
GLOBEX = [b"ticket/{globex}/%d" % number for number in range(4)]
VALUES = dict.fromkeys([*ACME, *GLOBEX], b"1")


def shop(mode="cp", nodes=1, placement="tags", **settings):
    return cluster(mode, nodes, values=VALUES, placement=placement, **settings)


@contextmanager
def held(client, name):
    """Take a lock, and renew it once before its release. A simulated client has no thread that could do so."""
    lease = Lease(client._caller, lock_settings(client._caller, name, b"", 600_000, 0, None))
    client._perform(lease.acquire())
    yield
    client._perform(lease.renew())
    assert lease.seconds_to_renewal() > 199.9
    client._perform(lease.release())
    lease.raise_if_lost()


def interrupt():
    raise Unauthorized("the credentials were revoked")


def leave_unfinished(saved, into=None, **options):
    """Interrupt a restore after it has written its marker, and return the id of its fence."""
    saved.client.before["put_many"] = interrupt
    with pytest.raises(Unauthorized, match=r"stay fenced.*kvbus restore --abandon \d+") as caught:
        saved.restore(into, **options)
    return int(caught.value.message.split()[-1])


def assert_fenced(call, *arguments, **options):
    with pytest.raises(NoQuorum, match=r"kvbus restore --abandon \d+") as caught:
        call(*arguments, **options)
    assert (caught.value.definite, caught.value.details["cause"]) == (True, "restoring")


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.parametrize(("mode", "typed"), [("cp", False), ("cp", True), ("ap", False), ("ap", True)])
def test_every_write_to_a_selected_key_is_refused_until_the_restore_has_finished(mode, typed, retry_writes):
    world = shop(mode, 4, typed=typed)
    saved = SavedKeyspace(world)
    leave_unfinished(saved, tag=b"acme")
    started_at = world.timeline.now
    for name in world.members():
        client = client_of(world, name, retry_writes=retry_writes)
        for key in (ACME[0], b"missing/{acme}"):
            assert_fenced(client.put, key, "2")
            assert_fenced(client.delete, key)
            if mode == "cp" or typed:
                assert_fenced(client.incr, key)
            if typed:
                assert_fenced(client.add, key, "member")
            if mode == "cp":
                assert_fenced(client.cas, key, "2", rev=0)
                assert_fenced(client.txn, get=[key])
        assert_fenced(client.touch, ACME[0], 1000)
        assert client.get(ACME[0]).value == b"1"
        client.put(GLOBEX[0], name)
    assert world.timeline.now < started_at + 3
    assert not any(sum(each.node.metrics.quorum_failures.values()) for each in world.processes.values())
    saved.restore(tag=b"acme")
    for name in world.members():
        world.client(name).put(ACME[0], name)


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_batch_fails_only_for_its_fenced_keys(mode, retry_writes):
    world = shop(mode, 3, placement="one")
    leave_unfinished(SavedKeyspace(world), tag=b"acme")
    keys = [key for pair in zip(ACME, GLOBEX, strict=True) for key in pair]
    for name in world.members():
        client = client_of(world, name, retry_writes=retry_writes)
        replies = client.put_many(dict.fromkeys(keys, name), raise_on_error=False)
        assert [isinstance(each, NoQuorum) for each in replies] == [True, False] * 4
        assert [each.value for each in client.get_many(keys)] == [b"1", name.encode()] * 4


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_fence_of_partitions_spares_the_other_partitions(mode):
    world = shop(mode, placement="keys")
    fenced = world.partition_of("default", ACME[0])
    leave_unfinished(SavedKeyspace(world), partitions=[fenced])
    replies = world.client().put_many(VALUES, raise_on_error=False)
    expected = [world.partition_of("default", key) == fenced for key in VALUES]
    assert [isinstance(each, NoQuorum) for each in replies] == expected != [True] * len(VALUES)


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_restore_into_an_empty_keyspace_refuses_reads_too(mode):
    world = shop(mode, 3)
    saved = SavedKeyspace(world)
    leave_unfinished(saved, "copy", overwrite=False)
    client = world.client(keyspace="copy")
    for _ in range(3):
        assert_fenced(client.get, ACME[0])
    assert_fenced(client.get_many, ACME)
    assert_fenced(list, client.scan("ticket/"))
    assert client.exists(MARKER_KEY)
    saved.restore("copy", overwrite=False)
    assert {each.key: each.value for each in client.scan("", with_values=True)} == VALUES


def test_restore_of_one_tenant_into_an_empty_keyspace_lets_the_others_read():
    world = shop()
    leave_unfinished(SavedKeyspace(world), "copy", overwrite=False, tag=b"acme")
    client = world.client(keyspace="copy")
    client.put(GLOBEX[0], "new")
    assert [each.key for each in client.scan("ticket/{globex}")] == GLOBEX[:1]
    assert client.get(GLOBEX[0]).value == b"new"
    assert_fenced(list, client.scan("ticket/"))


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_write_between_the_check_and_the_fence_stops_a_restore_that_needs_an_empty_keyspace(mode, monkeypatch):
    def write_first(wanted, **options):
        client.put(ACME[0], "new")
        return open_fences(wanted, **options)

    world, open_fences = shop(mode), fence.open_fences
    world.client().admin("keyspace", {"name": "copy", "mode": mode, "placement": "tags"})
    saved, client = SavedKeyspace(world), world.client(keyspace="copy")
    monkeypatch.setattr(fence, "open_fences", write_first)
    with pytest.raises(BadRequest, match=r"already has keys; .* new keyspace$"):
        saved.restore("copy", overwrite=False)
    assert [(each.key, each.value) for each in client.scan("", with_values=True)] == [(ACME[0], b"new")]


def test_keyspace_that_a_restore_creates_is_fenced_from_the_start(monkeypatch):
    def prepare_behind_fence(*arguments):
        assert [each.keyspace for each in world.topology.state.fences] == ["copy"]
        return (yield from prepare(*arguments))

    world, prepare = shop(), restore.prepare_targets
    saved = SavedKeyspace(world)
    monkeypatch.setattr(restore, "prepare_targets", prepare_behind_fence)
    assert saved.restore("copy", overwrite=False)["copy"].restored == len(VALUES)


def test_restore_waits_for_a_transaction_that_was_proposed_before_the_fence(monkeypatch):
    def commit_after(instant):
        return lambda *arguments: commit(*arguments) if world.timeline.now > instant else 0

    def propose_first(wanted, **options):
        # Reads and changes of the topology go on while no entry commits.
        monkeypatch.setattr(LeaderState, "quorum_commit_index", commit_after(world.timeline.now + 2))
        request = {"op": "txn", "put": [[key, b"2"] for key in ACME], "deadline_ms": 20_000}
        plain.ask(request, replies.append, patience=30)
        world.timeline.run(0.1)
        return open_fences(wanted, **options)

    world, open_fences, replies = shop(nodes=3), fence.open_fences, []
    saved, plain, commit = SavedKeyspace(world), world.open_plain_client("n1"), LeaderState.quorum_commit_index
    world.timeline.run(1)
    monkeypatch.setattr(fence, "open_fences", propose_first)
    saved.client.after["get_many"] = lambda: world.timeline.run(3)
    saved.restore(tag=b"acme")
    assert replies[0]["ok"]
    assert [each.value for each in world.client().get_many(ACME)] == [b"1"] * 4


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_delayed_write_of_a_restore_is_refused_once_its_fence_is_gone(mode):
    def delayed_write(name, restore_id):
        return ask(world, name, "put", key=ACME[0], value=b"old", restore=restore_id)

    world = shop(mode, 3)
    saved = SavedKeyspace(world)
    first = leave_unfinished(saved)
    second = leave_unfinished(saved)
    assert refusal(delayed_write("n1", first))[0] == "bad_request"
    assert delayed_write("n1", second)["ok"]
    assert refusal(delayed_write("n1", second + 100))[0] in ("stale_epoch", "no_quorum")
    saved.restore()
    world.client().put(ACME[0], "new")
    for name in world.members():
        assert "has finished" in refusal(delayed_write(name, second))[1]
    assert world.client().get(ACME[0]).value == b"new"


@pytest.mark.parametrize(
    ("mode", "if_absent", "call", "is_repeated"),
    [("cp", False, "put", True), ("ap", False, "put", False), ("cp", True, "cas", False), ("ap", True, "put", False)],
)
def test_write_with_an_unknown_outcome_is_repeated_only_if_a_leader_checks_its_fence(
    mode, if_absent, call, is_repeated, monkeypatch
):
    def time_out():
        raise RequestTimeout("the deadline passed")

    async def write_after_timeout(writer, page):
        saved.client.before[call] = time_out
        await write(writer, page)

    world, write = cluster(mode, 1, values={}), restore.PageWriter.write
    world.client().put("key", "1", ttl_ms=1_000_000)
    saved = SavedKeyspace(world)
    world.client().delete("key")
    monkeypatch.setattr(restore.PageWriter, "write", write_after_timeout)
    if is_repeated:
        assert saved.restore(if_absent=if_absent)["default"].restored == 1
    else:
        with pytest.raises(RequestTimeout, match="run the same command again"):
            saved.restore(if_absent=if_absent)


def test_restore_that_was_killed_after_lifting_its_fence_writes_nothing_again():
    world = shop()
    saved, client = SavedKeyspace(world), world.client(keyspace="copy")
    saved.client.before["delete"] = interrupt
    with pytest.raises(Unauthorized):
        saved.restore("copy", overwrite=False)
    client.put(ACME[0], "new")
    with pytest.raises(BadRequest, match="already has keys"):
        saved.restore("copy", overwrite=False)
    assert (client.get(ACME[0]).value, client.exists(MARKER_KEY)) == (b"new", False)


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_repeated_restore_writes_nothing_if_the_earlier_fence_is_lifted_while_it_starts(mode, monkeypatch):
    def lift_first(wanted, **options):
        # The earlier run was still alive and has finished, or another operator has abandoned it.
        yield from lift_fences(earlier)
        client.put(ACME[0], "new")
        return (yield from open_fences(wanted, **options))

    world, open_fences = shop(mode), fence.open_fences
    saved, client = SavedKeyspace(world), world.client(keyspace="copy")
    earlier = leave_unfinished(saved, "copy", overwrite=False)
    monkeypatch.setattr(fence, "open_fences", lift_first)
    with pytest.raises(BadRequest, match="has begun or ended meanwhile"):
        saved.restore("copy", overwrite=False)
    assert (client.get(ACME[0]).values, world.topology.state.fences) == ([b"new"], ())


def test_interrupted_restores_of_two_tenants_keep_backups_degraded_until_both_are_finished():
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    client.delete_many(VALUES)
    for tag in (b"acme", b"globex"):
        saved.client.after["put_many"] = interrupt
        with pytest.raises(Unauthorized):
            saved.restore(overwrite=False, tag=tag)
    for tag in (b"globex", b"acme"):
        assert back_up(world)[0]["default"].is_restoring
        assert saved.restore(overwrite=False, tag=tag)["default"].restored == 4
    assert not back_up(world)[0]["default"].is_restoring


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("finished", [0, 1])
def test_restores_with_and_without_a_fence_each_outlast_the_other(order, finished):
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    restores = [{"tag": b"acme", "overwrite": False}, {"tag": b"globex", "if_absent": True}]
    client.delete_many(VALUES), client.put("other", "1")
    for number in order:
        saved.client.after["cas" if number else "put_many"] = interrupt
        with pytest.raises(Unauthorized):
            saved.restore(**restores[number])
    for number in (finished, 1 - finished):
        assert client.exists(MARKER_KEY)
        saved.restore(**restores[number])
    assert not client.exists(MARKER_KEY)
    assert [each.value for each in client.get_many(VALUES)] == [b"1"] * 8


def test_run_that_was_killed_before_its_check_does_not_let_a_repetition_skip_it(monkeypatch):
    def write_first(wanted, **options):
        client.put(GLOBEX[0], "new")
        saved.client.before["cas"] = kill
        return open_fences(wanted, **options)

    def kill():
        raise SystemError

    world, open_fences = shop(), fence.open_fences
    saved, client = SavedKeyspace(world), world.client()
    client.delete_many(GLOBEX)
    leave_unfinished(saved, tag=b"acme")
    monkeypatch.setattr(fence, "open_fences", write_first)
    with pytest.raises(SystemError):
        saved.restore(overwrite=False, tag=b"globex")
    monkeypatch.undo()
    with pytest.raises(BadRequest, match="already has keys"):
        saved.restore(overwrite=False, tag=b"globex")
    assert client.get(GLOBEX[0]).value == b"new"


def test_restore_does_not_take_over_a_fence_that_was_opened_after_its_checks(monkeypatch):
    def open_another_first(wanted, **options):
        yield from open_fences([each._replace(command="the other run") for each in wanted], **options)
        return (yield from open_fences(wanted, **options))

    world, open_fences = shop(), fence.open_fences
    monkeypatch.setattr(fence, "open_fences", open_another_first)
    with pytest.raises(BadRequest, match="has begun or ended meanwhile"):
        SavedKeyspace(world).restore()
    assert [each.command for each in world.topology.state.fences] == ["the other run"]


def test_restore_does_not_take_over_a_fence_whose_run_has_begun_to_write_after_its_checks(monkeypatch):
    def mark_first(wanted, **options):
        yield from fence.set_markers(other, [wanted[0]._replace(marker="the other run")])
        return (yield from open_fences(wanted, **options))

    world, open_fences = shop(), fence.open_fences
    saved = SavedKeyspace(world)
    other = perform(world, open_fences([RestoreFence(0, "copy", KeySelection())], replaces=[]))
    monkeypatch.setattr(fence, "open_fences", mark_first)
    with pytest.raises(BadRequest, match="has begun or ended meanwhile"):
        saved.restore("copy", overwrite=False)
    assert [each.marker for each in world.topology.state.fences] == ["the other run"]


def test_restore_writes_the_marker_that_another_one_has_deleted_during_its_checks():
    def finish_other(_):
        perform(world, lift_fences(other))
        world.client().delete(MARKER_KEY)

    world = shop()
    saved = SavedKeyspace(world)
    other = leave_unfinished(saved, tag=b"acme")
    leave_unfinished(saved, tag=b"globex", confirm_deletions=finish_other)
    assert world.client().exists(MARKER_KEY)


def test_restore_of_missing_keys_runs_beside_the_fence_of_an_empty_keyspace():
    saved = SavedKeyspace(shop())
    leave_unfinished(saved, "copy", overwrite=False, prefix=b"ticket/{acme}")
    assert saved.restore("copy", if_absent=True, prefix=b"ticket/{globex}")["copy"].restored == 4


def test_backup_is_degraded_by_a_fence_whose_marker_was_deleted():
    world = shop()
    leave_unfinished(SavedKeyspace(world))
    world.client().delete(MARKER_KEY)
    assert back_up(world)[0]["default"].is_restoring


def test_restore_that_takes_over_a_fence_leaves_no_marker():
    world = shop()
    saved = SavedKeyspace(world)
    leave_unfinished(saved, partitions=[world.partition_of("default", ACME[0])])
    saved.restore(partitions=range(4))
    assert (world.client().exists(MARKER_KEY), world.topology.state.fences) == (False, ())


def test_restore_that_fails_before_its_first_key_lifts_its_fence():
    world = shop()
    saved = SavedKeyspace(world)
    saved.client.before["put"] = interrupt
    with pytest.raises(Unauthorized, match=r"revoked; no key was restored; if backups.*--abandon"):
        saved.restore()
    world.client().put(ACME[0], "2")


def test_abandoning_lifts_the_fence_even_if_the_marker_cannot_be_deleted():
    async def run(procedure):
        return perform(world, procedure)

    world, driver = shop(), SimpleNamespace(run=run)
    saved = SavedKeyspace(world)
    restore_id = leave_unfinished(saved)
    client = ScanningClient(world.client())
    client.before["get"] = interrupt
    with pytest.raises(Unauthorized, match=r"no longer fences any key.*same command again"):
        asyncio.run(abandon(driver, client, restore_id))
    world.client().put(ACME[0], "2")
    assert asyncio.run(abandon(driver, client, restore_id)) == ["default"]
    assert not world.client().exists(MARKER_KEY)


def test_each_tenant_keeps_its_own_fence_through_restarts_and_other_restores():
    world = shop(nodes=3)
    saved, client = SavedKeyspace(world), world.client(deadline_ms=20_000)
    leave_unfinished(saved, tag=b"acme")
    saved.restore(tag=b"globex")
    for name in world.members():
        world.lose_power(name)
    for name in world.members():
        world.start(name)
    world.timeline.run(5)
    client.put(GLOBEX[0], "2")
    assert_fenced(client.put, ACME[0], "2")
    saved.restore()
    client.put(ACME[0], "2")


def test_fence_refuses_a_restore_of_missing_keys_and_a_switch_but_not_a_drop():
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    leave_unfinished(saved, "copy")
    with pytest.raises(BadRequest, match=r"nothing was restored.*--abandon"):
        saved.restore("copy", if_absent=True)
    with pytest.raises(BadRequest, match="restore into copy is unfinished"):
        client.admin("switch", {"name": "copy", "step": "prepare", "generation": 0, "run": "run", "mode": "ap"})
    client.admin("drop_keyspace", {"name": "copy"})
    client.admin("keyspace", {"name": "copy", "mode": "cp"})
    client.put(ACME[0], "2", keyspace="copy")


@pytest.mark.parametrize("value", ["1", "garbage"], ids=["no write is left", "a write is left"])
def test_lifted_fence_stops_the_restore_that_is_still_running(value):
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    client.put(ACME[0], value)

    def lift_and_write():
        perform(world, lift_fences(world.topology.state.fences[0].id))
        client.put(ACME[0], "new")

    saved.client.before["put_many"] = lift_and_write
    with pytest.raises(BadRequest, match=r"was abandoned.*see kvbus status$"):
        saved.restore()
    assert client.get(ACME[0]).value == b"new"


def test_restore_is_refused_while_a_member_would_ignore_its_fence(monkeypatch):
    run_old_version(monkeypatch, "n3", features=REQUIRED)
    world = shop(nodes=3)
    saved = SavedKeyspace(world)
    world.client().delete(ACME[0])
    with pytest.raises(Unsupported, match="n3"):
        saved.restore()
    assert saved.restore(if_absent=True)["default"].restored == 1


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_member_that_is_down_does_not_block_a_restore_in_place(mode):
    world = shop(mode, 3)
    saved = SavedKeyspace(world)
    world.kill("n3"), world.kill("n1"), world.start("n1")
    world.timeline.run(8)
    leave_unfinished(saved, tag=b"acme")
    world.start("n3")
    world.timeline.run(3)
    assert_fenced(world.client("n3").put, ACME[0], "2")


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.parametrize("typed", [False, True])
def test_locks_are_taken_renewed_and_released_behind_a_fence(typed, retry_writes):
    world = shop(nodes=3, typed=typed)
    saved, client = SavedKeyspace(world), client_of(world, retry_writes=retry_writes)
    leave_unfinished(saved, tag=b"acme")
    with held(client, "lock/{acme}"):
        assert_fenced(client.put, "lock/{acme}", "data")
    assert not client.exists("lock/{acme}")
    assert_fenced(client.delete, "lock/{acme}")


@pytest.mark.parametrize("typed", [False, True])
def test_restore_in_place_neither_revives_nor_deletes_a_lock(typed):
    world = shop(typed=typed)
    client, other = world.client(), world.client()
    with held(client, "released"), held(client, "retaken"):
        saved = SavedKeyspace(world)
    client.put("extra", "1")
    with held(client, "later"), held(client, "retaken"):
        assert saved.restore(confirm_deletions=len)["default"].deleted == 1
        for name in ("later", "retaken"):
            with pytest.raises(LockTimeout), held(other, name):
                pass
    assert not any(map(client.exists, ("released", "retaken", "later", "extra")))


def test_restore_does_not_replace_a_held_lock_with_the_data_that_its_key_had():
    world = shop()
    saved, client = SavedKeyspace(world), world.client()
    client.delete(ACME[0])
    with held(client, ACME[0]):
        saved.restore()
    assert not client.exists(ACME[0])


def test_restore_into_another_keyspace_keeps_a_lock_from_a_second_holder():
    world = shop()
    with held(world.client(), "held"):
        SavedKeyspace(world).restore("copy")
    assert world.client(keyspace="copy").exists("held")


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (KeySelection(b"a/"), KeySelection(b"a/b"), True),
        (KeySelection(b"a/"), KeySelection(b"b/"), False),
        (KeySelection(b"", b"x"), KeySelection(b"a/"), True),
        (KeySelection(b"", b"x"), KeySelection(b"a/{x}"), True),
        (KeySelection(b"", b"x"), KeySelection(b"a/{y}"), False),
        (KeySelection(b"", b"x"), KeySelection(b"a", b"y"), False),
    ],
)
def test_selections_may_overlap_unless_their_prefixes_or_tags_differ(one, other, expected):
    assert one.may_overlap(other) == other.may_overlap(one) == expected
