"""AP versions on complete nodes: siblings, tokens, deletes and expiry."""

import pytest

from kvbus_modes.ap import MODE
from tests.sim.support.bench import Bench, Reply

pytestmark = pytest.mark.tier("quick")


def clock(world: Bench, reply: Reply) -> dict[int, int]:
    return MODE.clock(reply["ctx"])


def test_two_blind_puts_of_one_tick_are_siblings() -> None:
    world = Bench(3)
    requests = [{"op": "put", "key": b"k", "value": value, "ctx": b""} for value in (b"a", b"b")]
    ids = world.send_together(0, requests)
    world.time.run(1)
    assert [clock(world, world.replies[number]) for number in ids] == [{0: 1}, {0: 1}]
    for node in range(3):
        assert sorted(world.ask(node, "get", key=b"k", r=1)["values"]) == [b"a", b"b"]


def test_delete_with_an_empty_token_removes_nothing() -> None:
    world = Bench(3)
    world.ask(0, "put", key=b"k", value=b"v")
    assert world.ask(0, "delete", key=b"k", ctx=b"")["ok"]
    assert world.ask(0, "get", key=b"k")["values"] == [b"v"]


def test_absent_key_has_no_values_and_an_empty_context() -> None:
    assert Bench(3).ask(0, "get", key=b"k") == {"id": 1, "ok": True, "values": [], "ctx": b""}


def test_value_expires_at_every_node_at_the_coordinators_time() -> None:
    world = Bench(3)
    world.ask(0, "put", key=b"k", value=b"v", ttl_ms=2000)
    world.time.run(1.9)
    assert [world.ask(node, "get", key=b"k", r=1)["values"] for node in range(3)] == [[b"v"]] * 3
    world.time.run(0.2)
    for node in range(3):
        found = world.ask(node, "get", key=b"k", r=1)
        assert (found["values"], clock(world, found)) == ([], {0: 1})
    assert world.ask(1, "scan")["keys"] == []


def test_put_over_the_sibling_limit_is_rejected_and_changes_nothing() -> None:
    world = Bench(3)
    for number in range(100):
        assert world.ask(0, "put", key=b"k", value=b"%d" % number, ctx=b"")["ok"]
    refused = world.ask(0, "put", key=b"k", value=b"one too many", ctx=b"")
    assert (refused["ok"], refused["error"]["code"], refused["error"]["definite"]) == (False, "too_many_siblings", True)
    found = world.ask(0, "get", key=b"k", r=3)
    assert len(found["values"]) == 100
    assert b"one too many" not in found["values"]
    world.ask(0, "put", key=b"k", value=b"resolved", ctx=found["ctx"])
    assert world.ask(0, "get", key=b"k", r=3)["values"] == [b"resolved"]


def test_merge_ignores_the_sibling_limit() -> None:
    world = Bench(3)
    for node in range(3):
        world.network.silence(node, *(other for other in range(3) if other != node))
    values = [b"%d" % number for number in range(60)]
    for node in range(3):
        puts = [{"op": "put", "key": b"k", "value": b"%s@%d" % (value, node), "ctx": b"", "w": 1} for value in values]
        world.send_together(node, puts)
    world.time.run(1)
    world.network.cut.clear()
    for node in range(3):
        assert len(world.ask(node, "get", key=b"k", r=3)["values"]) == 180


def test_rejected_put_does_not_affect_the_rest_of_its_batch() -> None:
    world = Bench(3)
    for number in range(100):
        world.ask(0, "put", key=b"full", value=b"%d" % number, ctx=b"")
    reply = world.ask(0, "mput", keys=[b"a", b"full", b"b"], values=[b"1", b"x", b"2"], ctxs=[None, b"", None])
    assert [(index, error["code"]) for index, error in reply["errors"]] == [(1, "too_many_siblings")]
    assert [token is None for token in reply["ctxs"]] == [False, True, False]
    assert world.ask(1, "mget", keys=[b"a", b"b"])["values"] == [[b"1"], [b"2"]]


def test_forged_token_is_rejected_and_the_node_keeps_serving() -> None:
    world = Bench(3)
    for forged in (b"x", b"\x01" * 25, bytes(25)):
        refused = world.ask(0, "put", key=b"k", value=b"v", ctx=forged)
        assert (refused["error"]["code"], refused["error"]["definite"]) == ("bad_request", True)
    assert world.ask(0, "put", key=b"k", value=b"v")["ok"]


def test_each_key_of_a_batch_has_its_own_token() -> None:
    world = Bench(3)
    first = world.ask(0, "mput", keys=[b"a", b"b"], values=[b"1", b"2"])
    second = world.ask(0, "mput", keys=[b"a", b"b"], values=[b"3", b"4"], ctxs=[first["ctxs"][0], b""])
    assert [MODE.clock(token) for token in second["ctxs"]] == [{0: 2}, {0: 1}]
    found = world.ask(1, "mget", keys=[b"a", b"b", b"none"], r=3)
    assert [sorted(values) for values in found["values"]] == [[b"3"], [b"2", b"4"], []]
    assert found["ctxs"][2] == b""
    assert found["errors"] == []
