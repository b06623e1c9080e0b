"""A client with ``retry_writes`` repeats CP writes through lost replies and failovers, and applies each one once."""

import asyncio
from contextlib import nullcontext
from functools import partial

import pytest

from kvbus import AsyncClient, Client, TxnConflict
from kvbus.client.api.options import RequestParams
from kvbus.client.url import parse_url, split_options
from kvbus.errors import BadRequest, ConfigError, Conflict, NoQuorum, Overloaded, RequestTimeout, TooLarge, Unsupported
from kvbus.sim.client import SimClient
from kvbus.wire.cbor import decode_map
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.worlds import settled_world

KEYSPACES = {"keys": {}, "tags": {"placement": "tags"}, "typed": {"typed": True}}


def world_with_keyspaces(seed=1):
    world = settled_world(3, seed=seed)
    for name, settings in KEYSPACES.items():
        world.change_members("admin.keyspace", {"name": name, "mode": "cp", **settings})
    world.change_members("admin.keyspace", {"name": "typed-ap", "mode": "ap", "typed": True})
    world.timeline.run(4)
    return world


@pytest.fixture(scope="module")
def world():
    return world_with_keyspaces()


class Faulty:
    """A retrying client whose next write can lose its reply, or be held back in the network."""

    def __init__(self, world, keyspace):
        self._world, self._shell = world, world.open_shell(routing="topology", retry_writes=True)
        self.client = SimClient(self._shell, world._pass_time, keyspace=keyspace, deadline_ms=10_000)
        self.other = world.client(keyspace=keyspace)
        self.requests, self._lost_id, self._fault, self._held = [], None, None, None
        self._shell.on_request = lambda address, body: self.requests.append(decode_map(body))
        self._shell.loses_reply = lambda body: decode_map(body)["id"] == self._lost_id
        self._shell._port = self

    def lose_reply(self, meanwhile=None):
        self._fault = "reply", meanwhile

    def hold_request(self, meanwhile=None):
        self._fault = "request", meanwhile

    def release(self):
        self._held()
        self._world.timeline.run(1)

    def index_of(self, address):
        return self._world.index_of(address)

    def deliver(self, node, client, session, body):
        request, deliver = decode_map(body), partial(self._world.deliver, node, client, session, body)
        is_write = request["op"] in ("put", "incr", "update", "touch") or {"put", "delete"} & {*request}
        if self._fault is None or not is_write:
            return deliver()
        (lost, meanwhile), self._fault = self._fault, None
        if meanwhile is not None:
            sender = self._world.open_plain_client("n1")
            send = partial(sender.ask, {**meanwhile, "ks": request["ks"]}, lambda reply: None, patience=5)
            self._world.timeline.at(self._world.timeline.now + 0.3, send)
        self._lost_id, self._held = request["id"], deliver
        return deliver() if lost == "reply" else None


@pytest.fixture
def key(request):
    return request.node.name.encode()


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_a_put_whose_reply_is_lost_does_not_overwrite_a_later_write(world, key, keyspace):
    faulty = Faulty(world, keyspace)
    faulty.lose_reply(meanwhile={"op": "put", "key": key, "value": b"later"})
    reply = faulty.client.put(key, "mine", ttl_ms=60_000)
    assert faulty.other.get(key).value == b"later"
    assert 0 < reply.rev < faulty.other.get(key).rev


@pytest.mark.parametrize("write", ["put", "delete"])
def test_a_delayed_first_copy_has_no_effect(world, key, write):
    faulty = Faulty(world, "keys")
    faulty.hold_request()
    faulty.client.put(key, "first") if write == "put" else faulty.client.delete(key)
    faulty.client.put(key, "second")
    faulty.release()
    assert faulty.other.get(key).value == b"second"


def test_a_cas_does_not_conflict_with_its_own_first_attempt(world, key):
    faulty = Faulty(world, "keys")
    faulty.lose_reply()
    reply = faulty.client.cas(key, "mine", rev=0, ttl_ms=60_000)
    with pytest.raises(Conflict) as conflict:
        faulty.client.cas(key, None, rev=0)
    assert (type(conflict.value), conflict.value.details) == (Conflict, {"rev": reply.rev})
    faulty.client.cas(key, "next", rev=reply.rev, keep_ttl=True)
    assert 50_000 < faulty.other.get(key, with_ttl=True).ttl_ms < 60_000


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_a_refused_creation_cannot_arrive_later(world, key, keyspace):
    faulty = Faulty(world, keyspace)
    faulty.hold_request(meanwhile={"op": "put", "key": key, "value": b"other"})
    with pytest.raises(Conflict):
        faulty.client.cas(key, "mine", rev=0)
    faulty.other.delete(key)
    faulty.release()
    assert not faulty.other.exists(key)


def test_the_callers_id_is_never_retired(world, key):
    faulty = Faulty(world, "keys")
    faulty.hold_request(meanwhile={"op": "put", "key": key, "value": b"other"})
    with pytest.raises(RequestTimeout):
        faulty.client.txn(expect={key: 0}, put={key: "mine"}, id="mine")
    assert not faulty.client.txn(put={key: "mine"}, id="mine").replayed


@pytest.mark.parametrize("result_type", [None, str])
def test_transact_that_has_committed_returns_its_result_after_a_lost_reply(world, key, result_type):
    def book(t):
        t.put(key, (t.get(key) or b"") + b"t")
        return "done"

    faulty = Faulty(world, "tags")
    faulty.lose_reply()
    results = [faulty.client.transact(book, id="payment", result_type=result_type) for _ in range(2)]
    assert (results, faulty.other.get(key).value) == (["done", result_type and "done"], b"t")


def test_own_receipt_returns_the_earlier_values_and_a_replay_the_current_ones(world, key):
    faulty = Faulty(world, "tags")
    swap = partial(faulty.client.txn, expect={key: faulty.other.put(key, "old").rev}, get=[key], put={key: "new"})
    faulty.lose_reply()
    first, second = swap(id="swap"), swap(id="swap")
    assert [(each.replayed, each.reads[0].value) for each in (first, second)] == [(False, b"old"), (True, b"new")]
    assert first.rev == second.rev
    faulty.requests.clear()
    with pytest.raises(TxnConflict):
        swap(id="another")
    assert sum("put" in request for request in faulty.requests) == 1


def test_key_that_had_to_be_missing_is_returned_as_missing(world, key):
    faulty = Faulty(world, "tags")
    faulty.other.put(key, "old")
    faulty.hold_request(meanwhile={"op": "delete", "key": key})
    reply = faulty.client.txn(expect={key: 0}, get=[key], put={key: "new"}, id="create")
    assert (reply.replayed, reply.reads[0].values, reply.reads[0].rev) == (False, [], 0)


def lose_reply_to_retirement(faulty):
    def on_request(address, body):
        if (request := decode_map(body)).get("retire") and not retirements:
            retirements.append(request["id"])

    retirements = []
    faulty._shell.on_request = on_request
    faulty._shell.loses_reply = lambda body: decode_map(body)["id"] in retirements
    return retirements


def test_own_retirement_is_no_replay(world, key):
    faulty = Faulty(world, "keys")
    retirements = lose_reply_to_retirement(faulty)
    assert [faulty.client.txn(get=[key], id="id", retire=True).replayed for _ in range(2)] == [False, True]
    assert retirements


def test_lost_reply_to_a_retirement_does_not_report_a_refused_write_as_applied(world, key):
    faulty = Faulty(world, "keys")
    retirements = lose_reply_to_retirement(faulty)
    faulty.hold_request(meanwhile={"op": "put", "key": key, "value": b"other"})
    with pytest.raises(Conflict):
        faulty.client.cas(key, "mine", rev=0)
    assert retirements


@pytest.mark.parametrize("fields", [{"mark": b"m"}, *({"once": b"id", "mark": each} for each in (b"", "m", b"m" * 17))])
def test_invalid_mark_is_refused(world, fields):
    assert "mark must have 1 to 16 bytes" in refusal(ask(world, "n1", "txn", ks="keys", delete=[b"k"], **fields))[1]


def test_increments_and_updates_count_once(world, key):
    faulty = Faulty(world, "typed")
    faulty.lose_reply()
    assert faulty.client.incr(key + b"n", 5) == 5
    faulty.lose_reply(meanwhile={"op": "update", "key": key, "remove": [b"a"]})
    assert faulty.client.add(key, "a", "b").added == 2
    assert faulty.other.members(key) == {b"b"}


def test_a_repeated_transaction_returns_the_values_from_before_its_writes(world, key):
    faulty = Faulty(world, "tags")
    faulty.other.put(key, "job")
    faulty.lose_reply()
    reply = faulty.client.txn(get=[key], delete=[key])
    assert (reply.reads[0].value, reply.replayed, faulty.other.exists(key)) == (b"job", False, False)
    with pytest.raises(TxnConflict) as conflict:
        faulty.client.txn(expect={key: 1}, get=[key], put={key: "new"})
    assert conflict.value.current[key].rev == 0


def test_transact_and_modify_apply_once_and_return_their_result(world, key):
    faulty = Faulty(world, "keys")

    def append(t):
        t.put(key, (t.get(key) or b"") + b"t")
        return "done"

    faulty.lose_reply()
    assert faulty.client.transact(append) == "done"
    faulty.lose_reply()
    faulty.client.modify(key, lambda values: values[0] + b"m")
    assert faulty.other.get(key).value == b"tm"


@pytest.mark.parametrize("is_set", [False, True])
def test_a_delayed_touch_does_not_undo_a_later_one(world, key, is_set):
    faulty = Faulty(world, "typed")
    rev = (faulty.other.add(key, "a") if is_set else faulty.other.put(key, "a")).rev
    assert not faulty.client.touch(key + b"missing", 1000)
    assert faulty.client.touch(key, 90_000)
    before = faulty.other.get(key, any_type=True)
    assert before.rev == rev
    faulty.hold_request()
    assert faulty.client.touch(key, 30_000)
    assert faulty.client.touch(key, 600_000)
    faulty.release()
    after = faulty.other.get(key, any_type=True, with_ttl=True)
    assert after.typed_value == before.typed_value
    assert after.ttl_ms > 500_000


def test_no_operation_overtakes_one_that_is_being_repeated(world, key):
    faulty = Faulty(world, "keys")
    faulty.hold_request()
    with faulty.client.pipeline() as pipeline:
        pipeline.put(key, "first")
        between = pipeline.get(key)
        pipeline.put(key, "second")
    assert (between.result().value, faulty.other.get(key).value) == (b"first", b"second")


def test_ap_writes_are_never_repeated(world, key):
    faulty = Faulty(world, "typed-ap")
    assert faulty.client.incr(key) == 1
    faulty.requests.clear()
    faulty.lose_reply()
    with pytest.raises(RequestTimeout):
        faulty.client.incr(key)
    assert [request.get("once") for request in faulty.requests if request["op"] == "incr"] == [None]
    assert faulty.other.get(key).value == b"2"
    assert Faulty(world, "default").client.put(key, "value").ctx
    assert Faulty(world, "default").client.touch(key, 1000)


def test_the_first_ap_write_needs_no_probe(world, key):
    faulty = Faulty(world, "default")
    faulty.client.put(key, "value")
    assert [request["op"] for request in faulty.requests if request["op"] in ("put", "txn")] == ["put"]


@pytest.mark.parametrize("keyspace", ["default", "keys"])
def test_a_call_that_needs_most_of_its_deadline_succeeds(world, key, keyspace):
    faulty = Faulty(world, keyspace)
    faulty.client.get(key)
    faulty._shell.reply_delay_seconds = 8
    faulty.client.put(key, "value")
    assert faulty.client.get(key).value == b"value"


def test_requests_are_not_copied_while_their_node_answers_earlier_ones(world, key):
    faulty = Faulty(world, "keys")
    faulty.client.delete(key)
    deliver, start = faulty._shell.deliver_reply, world.timeline.now

    def deliver_slowly(*reply):
        number = decode_map(reply[-1])["id"]
        first = min(request["id"] for request in faulty.requests if request["op"] == "incr")
        delay = 0.1 * (number - first) if isinstance(number, int) else 0
        world.timeline.at(max(start + delay, world.timeline.now), partial(deliver, *reply))

    faulty._shell.deliver_reply = deliver_slowly
    with faulty.client.pipeline() as pipeline:
        for _ in range(40):
            pipeline.incr(key)
    assert world.timeline.now - start > 3
    assert sum(request["op"] == "incr" for request in faulty.requests) == 40


@pytest.mark.parametrize(("keyspace", "expected"), [("default", ["mput"]), ("keys", ["txn"] * 3)])
def test_the_puts_and_gets_of_a_hot_key_share_requests(world, key, keyspace, expected):
    faulty = Faulty(world, keyspace)
    faulty.client.ping()
    with faulty.client.pipeline() as pipeline:
        for value in "abc":
            pipeline.put(key, value)
        get = pipeline.get(key)
    assert get.result().value == b"c"
    assert [request["op"] for request in faulty.requests if {"key", "keys", "put"} & {*request}] == expected


@pytest.mark.parametrize(("deadline_share", "is_repeatable"), [(0.45, True), (1.5, False)])
@pytest.mark.parametrize("has_gets", [False, True])
def test_queued_puts_lose_their_ids_only_after_half_of_their_deadline(
    world, key, deadline_share, is_repeatable, has_gets
):
    faulty = Faulty(world, "keys")
    faulty._shell.reply_delay_seconds = 0.05
    faulty.client.put(key, "warm")
    started_at = world.timeline.now
    faulty.client.put(key, "timed")
    count = int(deadline_share * 10 / (world.timeline.now - started_at))
    with faulty.client.pipeline() as pipeline:
        for number in range(count):
            pipeline.put(key, str(number), deadline_ms=10_000)
            if has_gets:
                pipeline.get(key, deadline_ms=10_000)
    assert faulty.other.get(key).value == b"%d" % (count - 1)
    assert any(request["op"] == "mput" for request in faulty.requests) is not is_repeatable


@pytest.mark.parametrize("keyspace", ["cp", "ap"])
@pytest.mark.kvbus(mode="sim", keyspaces={"cp": "cp", "ap": {"mode": "ap", "availability": "quorum"}})
def test_a_refusal_shows_whether_a_keyspace_is_still_ap(kvbus_cluster, keyspace):
    with Client.from_url(f"{kvbus_cluster.url('n1', keyspace=keyspace)}&retry_writes=true") as client:
        client.ping()
        client._simulation.machine._modes.record_ap(keyspace)
        kvbus_cluster.partition("n1 | n2,n3")
        kvbus_cluster.sleep(5)
        timeline = kvbus_cluster.world.timeline
        timeline.at(timeline.now + 1, kvbus_cluster.world.heal)
        with nullcontext() if keyspace == "cp" else pytest.raises(NoQuorum):
            assert client.put("key", "value", deadline_ms=20_000).rev


@pytest.mark.parametrize("count", [1, 2])
def test_a_reply_shows_that_a_keyspace_is_no_longer_ap(world, key, count):
    faulty = Faulty(world, "keys")
    faulty.client.ping()
    faulty._shell.machine._modes.record_ap("keys")
    faulty.client.put_many([(key, "first")] * count, raise_on_error=True)
    faulty.lose_reply()
    assert faulty.client.put(key, "second").rev


def transactions(faulty):
    return [request for request in faulty.requests if request["op"] == "txn"]


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_the_writes_of_a_partition_share_one_id_and_take_effect_once(world, key, keyspace):
    faulty, items = Faulty(world, keyspace), {b"%b/%d" % (key, number): b"mine" for number in range(1000)}
    first = next(iter(items))
    faulty.lose_reply(meanwhile={"op": "put", "key": first, "value": b"later"})
    replies = faulty.client.put_many(items, ttl_ms=600_000, raise_on_error=True)
    assert len({request["once"] for request in transactions(faulty)}) <= 64 < len(items)
    stored = faulty.other.get_many(items, with_ttl=True)
    assert [each.value for each in stored] == [b"later", *[b"mine"] * 999]
    assert [each.rev for each in stored[1:]] == [each.rev for each in replies[1:]]
    assert all(each.ttl_ms for each in stored[1:])
    faulty.client.delete_many(items, raise_on_error=True)
    assert not any(each.values for each in faulty.other.get_many(items))


def test_a_refused_key_does_not_fail_the_others_of_its_partition(world, key):
    items = {key + b"{tag}a": b"fits", key + b"{tag}b": bytes(20_000), key + b"{tag}c": b"fits"}
    replies = Faulty(world, "tags").client.put_many(items, raise_on_error=False)
    assert [isinstance(each, TooLarge) for each in replies] == [False, True, False]


def test_a_node_refuses_a_batch_that_spans_partitions(world):
    replies, puts = [], [[b"%d" % number, b""] for number in range(50)]
    client = world.open_plain_client("n1")
    world.timeline.run(1)
    client.ask({"op": "txn", "ks": "keys", "put": puts, "same_partition": True}, replies.append, patience=1)
    world.timeline.run(1)
    assert "different partitions" in replies[0]["error"]["message"]


def test_a_write_is_sent_without_an_id_while_the_time_is_disputed(world, key, monkeypatch):
    faulty = Faulty(world, "keys")
    for process in world.processes.values():
        monkeypatch.setattr(process.node.raft_mode._replicas, "is_time_disputed", lambda: True)
    assert faulty.client.put(key, "value").rev
    with pytest.raises(NoQuorum, match="time"):
        faulty.client.txn(put={key: "other"}, id="mine")


def test_a_cas_keeps_its_exemption_from_the_throttle(world, key):
    faulty = Faulty(world, "keys")
    faulty.client.get(key)
    refusal = Overloaded("", details={"retry_after_ms": 60_000})
    faulty._shell.machine._throttle.record_overload(RequestParams("keys", 60_000, ()), refusal, 0, world.timeline.now)
    world.timeline.run(0.1)
    with pytest.raises(Overloaded):
        faulty.client.put(key, "value")
    assert faulty.client.cas(key, "value", rev=0).rev


def test_errors_name_the_call_that_was_made(world, key):
    client = Faulty(world, "keys").client
    with pytest.raises(Unsupported, match="put has no w"):
        client.put(key, "value", w=2)
    with pytest.raises(Unsupported, match="cas is not served"):
        client.cas(key, "value", rev=0, keyspace="default")
    client.put(key, "text", receipt=True)
    with pytest.raises(BadRequest):
        client.incr(key)


def test_retire_needs_an_id(world):
    replies, request = [], {"op": "txn", "ks": "keys", "get": [b"k"], "retire": True}
    client = world.open_plain_client("n1")
    world.timeline.run(1)
    client.ask(request, replies.append, patience=1)
    world.timeline.run(1)
    assert "retire needs once" in replies[0]["error"]["message"]


@pytest.mark.asyncio
@pytest.mark.kvbus(mode="sim", keyspaces={"shop": {"mode": "cp", "placement": "tags", "typed": True}})
@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
async def test_no_call_fails_through_a_silent_power_failure(kvbus_cluster, victim):
    url, end = f"{kvbus_cluster.url(keyspace='shop')}&retry_writes=true&deadline_ms=10000", kvbus_cluster.now() + 8

    async def add_one(t):
        t.put("{a}total", str(int(await t.get("{a}total") or 0) + 1))

    async def repeat(call):
        count = 0
        async with AsyncClient.from_url(url) as client:
            while kvbus_cluster.now() < end:
                count += 1
                await call(client, str(count))
                await asyncio.sleep(0.1)
        return count

    async def read(client, name):
        return [entry async for entry in client.scan("{a}")], await client.get(name)

    async def lock(client, name):
        async with client.lock(name + "lock", ttl_ms=30_000, timeout_ms=10_000):
            pass

    calls = [
        lambda client, name: client.incr("count"),
        lambda client, name: client.transact(add_one),
        lambda client, name: client.transact(add_one),
        lambda client, name: client.modify("log", lambda values: b"".join(values) + b"."),
        lambda client, name: client.put_many({name + part: "value" for part in "xyz"}, raise_on_error=True),
        lambda client, name: client.cas(name + "new", "value", rev=0),
        lambda client, name: client.add(name + "set", "member"),
        lambda client, name: client.touch("log", 600_000),
        lambda client, name: client.delete(name + "x"),
        read,
        lock,
    ]
    asyncio.get_running_loop().call_later(1, kvbus_cluster.world.lose_power, victim)
    counts = await asyncio.gather(*map(repeat, calls))
    with Client.from_url(url) as client:
        assert int(client.get("count").value) == counts[0]
        assert int(client.get("{a}total").value) == counts[1] + counts[2]
        assert len(client.get("log").value) == counts[3]


@pytest.mark.parametrize(
    ("query", "options"),
    [
        ("", {}),
        ("?retry_writes=True&routing=direct", {"retry_writes": True, "routing": "direct"}),
        ("?deadline_ms=10000&retry_writes=0", {"deadline_ms": 10_000, "retry_writes": False}),
    ],
)
def test_a_url_carries_options(query, options):
    assert split_options(f"kvbus://db/shop{query}") == ("kvbus://db/shop", options)
    assert parse_url(f"kvbus://db/shop{query}").keyspace == "shop"


@pytest.mark.parametrize(
    "query",
    ["?", "?retry_writes", "?retry_writes=yes", "?deadline_ms=0", "?deadline_ms=5s", "?deadline_ms=1&deadline_ms=2"],
)
def test_a_bad_option_is_refused(query):
    with pytest.raises(ConfigError, match=r"option|twice"):
        Client.from_url(f"kvbus://127.0.0.1/shop{query}")
