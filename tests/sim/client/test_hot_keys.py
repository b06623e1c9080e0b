"""A get that is queued behind a put takes that put's value, with the reply that a request would have brought."""

import asyncio

import pytest

from kvbus.errors import RequestTimeout, TooLarge
from kvbus.sim.client import SimClient
from kvbus.wire.cbor import decode_map
from tests.sim.support.worlds import settled_world

SETTINGS = {
    "cp": {"mode": "cp"},
    "weak": {"mode": "ap", "r": 1, "w": 1},
    "read-all": {"mode": "ap", "r": 3, "w": 1},
    "typed": {"mode": "ap", "typed": True},
}


@pytest.fixture(scope="module")
def world():
    world = settled_world(3, seed=1)
    for name, settings in SETTINGS.items():
        world.change_members("admin.keyspace", {"name": name, **settings})
    world.timeline.run(4)
    return world


@pytest.fixture
def key(request):
    return request.node.name.encode()


class Observed:
    """A connected client, with the names of the key operations that it has sent."""

    def __init__(self, world, keyspace):
        self.shell, self.sent = world.open_shell(routing="direct"), []
        self.client = SimClient(self.shell, world._pass_time, keyspace=keyspace)
        self.client.ping()
        self.shell.on_request = self._record

    def _record(self, address, body):
        if (op := decode_map(body)["op"]) in ("put", "mput", "get", "mget"):
            self.sent.append(op)

    def alternate(self, key, values, put_options=None, get_options=None, *, is_one_caller=False):
        """Put each value and get it back, all at once. Return the results of the puts and of the gets."""
        with self.client.pipeline(raise_on_error=False) as pipeline:
            pairs = [
                (pipeline.put(key, each, **put_options or {}), pipeline.get(key, **get_options or {}))
                for each in values
            ]
            for operation in () if is_one_caller else pipeline._operations:
                operation.caller = None
        return zip(*pairs, strict=True)


@pytest.mark.parametrize("keyspace", ["default", "cp"])
@pytest.mark.parametrize("is_one_caller", [False, True])
def test_alternating_puts_and_gets_take_one_request(world, key, keyspace, is_one_caller):
    observed, values = Observed(world, keyspace), [b"%d" % number for number in range(50)]
    puts, gets = observed.alternate(key, values, is_one_caller=is_one_caller)
    assert observed.sent == ["mput"]
    assert [get.result().value for get in gets] == values
    assert [(get.result().rev, get.result().ctx) for get in gets] == [
        (put.result().rev, put.result().ctx) for put in puts
    ]
    assert len({(put.result().rev, put.result().ctx) for put in puts}) == len(values)
    requested = observed.client.get(key)
    assert (type(requested), requested, requested.rev) == (type(last := gets[-1].result()), last, last.rev)


@pytest.mark.parametrize(
    ("keyspace", "put_options", "get_options"),
    [
        ("weak", {}, {}),
        ("read-all", {}, {}),
        ("typed", {}, {}),
        ("cp", {"ttl_ms": 60_000}, {}),
        ("cp", {}, {"with_ttl": True}),
        ("cp", {}, {"deadline_ms": 1000}),
        ("default", {"ctx": b""}, {}),
    ],
)
def test_a_get_is_sent_if_the_put_cannot_tell_its_reply(world, key, keyspace, put_options, get_options):
    observed = Observed(world, keyspace)
    observed.alternate(key, [b"a", b"b"], put_options, get_options)
    assert observed.sent == ["put", "get", "put", "get"]


@pytest.mark.parametrize("keyspace", ["default", "cp"])
@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("is_one_caller", [False, True])
def test_a_get_behind_a_refused_put_returns_the_earlier_value(world, key, keyspace, position, is_one_caller):
    observed, values = Observed(world, keyspace), [b"a", b"b", b"c"]
    observed.client.put(key, b"old")
    expected = [*values[:position], [b"old", *values][position], *values[position + 1 :]]
    values[position] = bytes(20_000)
    puts, gets = observed.alternate(key, values, is_one_caller=is_one_caller)
    with pytest.raises(TooLarge):
        puts[position].result()
    assert [get.result().value for get in gets] == expected


def alternate_with_a_lost_reply(world, key, values, is_one_caller):
    """Return the gets of a series whose first request has an unknown outcome."""
    observed = Observed(world, "cp")
    observed.shell.loses_reply = lambda body: len(observed.sent) == 1 and {"rev", "revs"} & {*decode_map(body)}
    world.timeline.at(world.timeline.now + 1, lambda: observed.shell.reconnect(next(iter(observed.shell._connections))))
    puts, gets = observed.alternate(key, values, is_one_caller=is_one_caller)
    with pytest.raises(RequestTimeout):
        puts[0].result()
    return gets


def test_a_get_is_sent_after_an_unknown_outcome_and_may_see_a_later_put_of_another_caller(world, key):
    gets = alternate_with_a_lost_reply(world, key, [b"a", b"b"], is_one_caller=False)
    assert [get.result().value for get in gets] == [b"b", b"b"]


def test_a_get_fails_if_a_later_put_of_its_caller_may_have_been_applied(world, key):
    *overtaken, last = alternate_with_a_lost_reply(world, key, [b"a", b"b", b"e"], is_one_caller=True)
    for get in overtaken:
        with pytest.raises(RequestTimeout, match="a later put on the key may have been applied"):
            get.result()
    assert last.result().value == b"e"


@pytest.mark.asyncio
@pytest.mark.kvbus(mode="sim")
@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_get_sees_no_later_put_of_its_task(kvbus_cluster, is_batch):
    async with kvbus_cluster.async_client("n1") as client:
        await client.ping()
        kvbus_cluster.lose_next_reply()
        first = client.put("key", "first")
        if is_batch:
            get = client.get_many(["key"], raise_on_error=False)
        else:
            get = asyncio.gather(client.get("key"), return_exceptions=True)
        later = client.put_many({"key": "later"}, raise_on_error=False) if is_batch else client.put("key", "later")
        asyncio.get_running_loop().call_later(1, client._transport._shell.reconnect, *client._machine.links.nodes)
        await asyncio.wait([first, later])
        assert isinstance(first.exception(), RequestTimeout)
        assert isinstance((await get)[0], RequestTimeout)


def test_a_get_reports_that_its_put_was_degraded(key):
    world = settled_world(3, seed=1)
    observed = Observed(world, "default")
    for name in ("n2", "n3"):
        world.lose_power(name)
    world.timeline.run(5)
    _, (get,) = observed.alternate(key, [b"a"])
    assert (get.result().degraded, get.result().acks, "get" in observed.sent) == (True, 1, False)
