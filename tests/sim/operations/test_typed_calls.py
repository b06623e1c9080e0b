"""The calls of typed keyspaces, which behave the same in both modes while the cluster is healthy."""

from itertools import accumulate, count

import pytest

from kvbus import BadRequest, TooLarge, TxnConflict, TypedValue, Unsupported, WrongType
from kvbus.core.keyspace import Keyspace
from kvbus.core.typed.values import encode_value
from kvbus.errors import Overloaded
from kvbus.testing.harness.simulated import SimulatedCluster
from kvbus.wire.client_requests import RequestParser

KEYSPACES = {
    "default": Keyspace(name="default"),
    "untyped-cp": Keyspace(name="untyped-cp", mode="cp"),
    "ap": Keyspace(name="ap", typed=True),
    "cp": Keyspace(name="cp", mode="cp", placement="tags", typed=True),
}
SET, MAP = TypedValue(members=frozenset([b"a", b"b"])), TypedValue(fields={b"f": b"1"})
NUMBERS = count()


@pytest.fixture(scope="module")
def cluster():
    return SimulatedCluster(4, KEYSPACES)


@pytest.fixture(params=["ap", "cp"])
def client(cluster, request):
    return cluster.client(keyspace=request.param)


@pytest.fixture
def key():
    return b"{t}%d/" % next(NUMBERS)


def test_counter(client, key):
    assert [client.incr(key), client.incr(key, -6)] == [1, -5]
    assert client.get(key).value == b"-5"
    client.put(key, "10")
    assert client.incr(key) == 11
    client.delete(key)
    assert client.get(key).value is None
    assert client.incr(key, 0) == 0
    assert client.get(key).value == b"0"


def test_set(client, key):
    assert client.members(key) == set()
    assert client.add(key, "a", "b", "a")[:2] == (2, 0)
    assert client.add(key, "b", b"")[:2] == (1, 0)
    assert client.remove(key, "a", "absent")[:2] == (0, 1)
    assert client.members(key) == {b"b", b""}
    assert client.remove(key, "b", "").removed == 2
    assert not client.get(key, any_type=True).typed_value
    assert list(client.scan(key)) == []


def test_map(client, key):
    assert client.fields(key) == {}
    assert client.set_fields(key, {"city": "Rome", "phone": "1", "absent": None})[:2] == (2, 0)
    assert client.set_fields(key, {"city": "Oslo", "phone": None, "note": ""})[:2] == (1, 1)
    assert client.fields(key) == {b"city": b"Oslo", b"note": b""}
    client.set_fields(key, {"city": "Bern"})
    assert client.fields(key)[b"city"] == b"Bern"


@pytest.mark.parametrize("held", [TypedValue(b"7"), SET, MAP], ids=lambda held: held.type)
def test_call_of_another_type_fails_and_changes_nothing(client, key, held):
    calls = {
        "value": [client.get, client.incr],
        "set": [client.members, lambda key: client.add(key, "x"), lambda key: client.remove(key, "a")],
        "map": [client.fields, lambda key: client.set_fields(key, {"f": None})],
    }
    client.put(key, held)
    for call in [call for name, each in calls.items() if name != held.type for call in each]:
        with pytest.raises(WrongType, match="the key holds a") as raised:
            call(key)
        assert raised.value.definite
        assert raised.value.details["type"] == held.type
    assert client.get(key, any_type=True).typed_value == held


def test_size_limit(client, key):
    client.add(key, *[b"%016d" % number for number in range(320)])
    with pytest.raises(TooLarge, match="a set may have 10240 bytes"):
        client.add(key, "x")
    with pytest.raises(TooLarge, match="an update may have"):
        client.remove(key, bytes(1 << 16))
    assert len(client.members(key)) == 320
    assert client.remove(key, b"%016d" % 0).removed == 1
    client.put(key, bytes(10_240))
    with pytest.raises(TooLarge):
        client.put(key, bytes(10_241))


def test_plain_value_cannot_forge_a_set(client, key):
    forged = encode_value(SET)
    client.put(key, forged)
    client.put_many({key + b"1": forged, key + b"2": b"\x02" + b"5"})
    found = client.get_many([key, key + b"1", key + b"2"], any_type=True)
    assert [reply.typed_value for reply in found] == [TypedValue(forged), TypedValue(forged), TypedValue(b"\x025")]


def test_batches_and_scans_return_every_type(client, key):
    stored = {key + b"m": MAP, key + b"s": SET, key + b"v": TypedValue(b"1")}
    client.put_many(stored, ttl_ms=60_000, raise_on_error=True)
    plain = client.get_many([*stored, key], raise_on_error=False)
    assert [type(reply) is WrongType for reply in plain] == [True, True, False, False]
    replies = client.get_many(stored, any_type=True, with_ttl=True)
    entries = sorted(client.scan(key, with_values=True, with_ttl=True))
    for found in (replies, entries):
        assert [each.typed_value for each in found] == list(stored.values())
        assert all(50_000 < each.ttl_ms <= 60_000 for each in found)
        with pytest.raises(WrongType):
            _ = found[0].value


def test_ttl(cluster, client, key):
    def ttl_ms():
        return client.get(key, any_type=True, with_ttl=True).ttl_ms

    assert not client.touch(key, 1000)
    client.add(key, "a")
    assert ttl_ms() is None
    client.add(key, "a", ttl_ms=60_000)
    client.add(key, "b")
    assert 50_000 < ttl_ms() <= 60_000
    assert client.touch(key, 200)
    cluster.sleep(0.3)
    assert client.members(key) == set()
    assert client.incr(key, ttl_ms=5000) == 1
    client.incr(key, ttl_ms=60_000)
    assert ttl_ms() <= 5000
    client.put(key, "1")
    assert ttl_ms() is None


def test_pipeline_keeps_the_order_of_operations(client, key):
    with client.pipeline() as batch:
        adds = [batch.add(key, member) for member in "abcab"]
        batch.remove(key, "a")
        batch.add(key, "a")
        batch.remove(key, "b")
        members = batch.members(key)
        batch.delete(key)
        batch.set_fields(key, {"f": "1"})
        batch.set_fields(key, {"f": "2"})
        fields = batch.fields(key)
        numbers = [batch.incr(key + b"n") for _ in range(20)]
    assert sum(each.result().added for each in adds) == 3
    assert (members.result(), fields.result()) == ({b"a", b"c"}, {b"f": b"2"})
    assert sorted(each.result() for each in numbers) == list(range(1, 21))


def test_equal_increments_share_a_request_and_keep_their_own_results(cluster, client, key):
    def served():
        return sum(process.node.stats()["answered_total"] for process in cluster.world.processes.values())

    before, steps = served(), [-3] * 25 + [7] + [-3] * 25
    with client.pipeline() as batch:
        numbers = [batch.incr(key, step) for step in steps]
    assert [each.result() for each in numbers] == list(accumulate(steps))
    assert 0 < served() - before <= 8


def test_untyped_keyspace_receives_each_increment(cluster, key):
    def served():
        return sum(process.node.stats()["answered_total"] for process in cluster.world.processes.values())

    before = served()
    with cluster.client(keyspace="untyped-cp").pipeline() as batch:
        numbers = [batch.incr(key) for _ in range(50)]
    assert [each.result() for each in numbers] == list(range(1, 51))
    assert served() - before >= 50


def test_summed_increments_keep_their_order_when_a_node_is_overloaded(client, key, monkeypatch):
    add, shed = RequestParser.add, []

    def shed_the_second_round(request_parser, origin, body, waited_ms=0):
        if b"incr" in body and len(shed) < 4:
            shed.append(body)
            if len(shed) > 1:
                return request_parser.shed(origin, body, Overloaded("busy"))
        return add(request_parser, origin, body, waited_ms)

    monkeypatch.setattr(RequestParser, "add", shed_the_second_round)
    steps = [1, 1, 1, 1, 100, 1, 1, 1]
    with client.pipeline() as batch:
        numbers = [batch.incr(key, step) for step in steps]
    assert len(shed) == 4
    assert [each.result() for each in numbers] == list(accumulate(steps))


def test_put_has_room_for_merged_sets_only_where_sets_merge(cluster, key):
    for keyspace, limit in (("ap", 1 << 20), ("cp", 1 << 16)):
        client = cluster.client(keyspace=keyspace)
        client.put(key, TypedValue(members=frozenset([bytes(limit - 100)])))
        with pytest.raises(TooLarge, match=f"a set or a map may have {limit} bytes"):
            client.put(key, TypedValue(members=frozenset([bytes(limit)])))
        assert client.members(key) == {bytes(limit - 100)}


def test_only_the_increments_that_overflow_fail(client, key):
    client.put(key, b"%d" % (2**63 - 4))
    with client.pipeline(raise_on_error=False) as batch:
        numbers = [batch.incr(key) for _ in range(6)]
    assert [each.result() for each in numbers[:3]] == [2**63 - 3, 2**63 - 2, 2**63 - 1]
    for each in numbers[3:]:
        with pytest.raises(BadRequest, match="64 bits"):
            each.result()


@pytest.mark.parametrize("name", ["n1", "n2", "n3", "n4"])
@pytest.mark.parametrize("keyspace", ["ap", "cp"])
def test_any_node_serves_any_key(cluster, key, keyspace, name):
    client, key = cluster.client(name, keyspace=keyspace), b"{any}" + key
    assert client.incr(key, 3) == 3
    with pytest.raises(WrongType):
        client.add(key, "a")
    client.put(key, SET)
    assert client.touch(key, 60_000)
    assert client.remove(key, "a").removed == 1
    client.delete(key)
    assert client.members(key) == set()


def test_untyped_keyspace_rejects_typed_calls(cluster, key):
    client = cluster.client()
    for call in (
        lambda: client.add(key, "a"),
        lambda: client.set_fields(key, {"f": "1"}),
        lambda: client.members(key),
        lambda: client.fields(key),
        lambda: client.incr(key),
        lambda: client.get(key, any_type=True),
    ):
        with pytest.raises(Unsupported, match="typed"):
            call()
    with pytest.raises(BadRequest, match="--typed"):
        client.put(key, SET)
    assert client.get(key).values == []


def test_ap_rejects_contexts_and_ids(cluster, key):
    client = cluster.client(keyspace="ap")
    assert client.put(key, "1").ctx is None
    for call, reason in (
        (lambda: client.put(key, "2", ctx=b""), "no ctx or modify"),
        (lambda: client.delete(key, ctx=client.get(key).ctx), "no ctx or modify"),
        (lambda: client.modify(key, lambda found: b"2"), "no ctx or modify"),
        (lambda: client.incr(key, id="once"), "incr has no idempotency key"),
    ):
        with pytest.raises(Unsupported, match=reason):
            call()
    assert client.get(key).value == b"1"


def test_cp_has_revisions_ids_and_transactions(cluster, key):
    client, other = cluster.client(keyspace="cp"), key + b"other"
    assert [client.incr(other, id="once") for _ in range(2)] == [1, 1]
    client.modify(other, lambda found: found[0] + b"0")
    rev = client.add(key, "a", "b").rev
    assert client.add(key, "a").rev is None
    assert client.get(key, any_type=True).rev == rev
    with pytest.raises(TxnConflict) as raised:
        client.txn(expect={key: 0}, delete=[key])
    assert raised.value.current[key].typed_value == SET
    reply = client.txn(expect={key: rev}, get=[key, other], put={other: SET, key: (MAP, 60_000)})
    assert [each.typed_value for each in reply.reads] == [SET, TypedValue(b"10")]
    assert reply.reads[0].rev == rev
    assert (client.members(other), client.fields(key)) == (SET.members, MAP.fields)
    client.cas(key, SET, rev=reply.rev)
    assert client.members(key) == SET.members
