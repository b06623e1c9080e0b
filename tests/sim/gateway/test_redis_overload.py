"""Redis commands on a cluster that is slow, or that receives more large values than it can store at once."""

import asyncio

import pytest

from kvbus.errors import RequestTimeout
from kvbus.gateway.redis.requests import store
from tests.sim.support.redis_gateway import packed, simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, Fails

pytestmark = pytest.mark.tier("nightly")


VALUE = b"v" * 10_000
CONNECTIONS, VALUES = 7, 100


def slow_down(gateway, monkeypatch, call, latency_ms):
    """Let every such call take ``latency_ms`` on a fake clock. Return a list that receives their timeouts."""
    timeouts_ms, send = [], getattr(gateway.client, call)

    async def slow(*arguments, deadline_ms, **options):
        timeouts_ms.append(deadline_ms)
        reply = await send(*arguments, **options)
        gateway.loop.now += min(latency_ms, deadline_ms) / 1000
        if deadline_ms < latency_ms:
            raise RequestTimeout("no answer")
        return reply

    monkeypatch.setattr(gateway.client, call, slow, raising=False)
    return timeouts_ms


@pytest.mark.parametrize(("deadline_ms", "latency_ms"), [(4500, 1500), (20_000, 6000)])
@pytest.mark.parametrize(
    ("command", "call", "reply"), [("SET k 1", "txn", OK), ("APPEND k 1", "txn", 1), ("INCR k", "incr", 1)]
)
def test_a_write_succeeds_if_every_attempt_takes_more_than_a_second(
    monkeypatch, deadline_ms, latency_ms, command, call, reply
):
    with simulated_gateway(simulated_cluster(), deadline_ms=deadline_ms) as gateway:
        timeouts_ms = slow_down(gateway, monkeypatch, call, latency_ms)
        assert gateway.connect().pipeline(command, "GET k") == [reply, b"1"]
    # The first attempts stay short, so that a node that hangs does not prolong a failover.
    assert timeouts_ms[:2] == [1000, 1000]


class HeldWrites:
    """Holds back the gateway's large writes until ``released`` is set, and measures their bytes in flight."""

    def __init__(self, gateway) -> None:
        self.released = asyncio.Event()
        self.in_flight_bytes = self.peak_bytes = 0
        for call in ("txn", "put_many"):
            setattr(gateway.client, call, self._holding(getattr(gateway.client, call)))

    def _holding(self, send):
        async def hold(*arguments, **options):
            size = len(VALUE) * sum("large" in str(key) for key in dict(arguments[0] if arguments else options["put"]))
            self.in_flight_bytes += size
            self.peak_bytes = max(self.peak_bytes, self.in_flight_bytes)
            if size:
                await self.released.wait()
            reply = await send(*arguments, **options)
            self.in_flight_bytes -= size
            return reply

        return hold


def flood(gateway, keyspace, command):
    """Write about 1 MB through each of several connections, and return the connections."""
    wires = [gateway.connect(keyspace) for _ in range(CONNECTIONS)]
    for number, wire in enumerate(wires):
        items = [(f"large {number} {each}", VALUE) for each in range(VALUES)]
        commands = [("SET", *item) for item in items] if command == "SET" else [("MSET", *sum(items, ()))]
        wire.send(b"".join(map(packed, commands)))
    return wires


@pytest.mark.parametrize(("keyspace", "command"), [("one", "SET"), ("one", "MSET"), ("default", "SET")])
def test_large_writes_wait_in_the_gateway_while_small_ones_pass(keyspace, command):
    with simulated_gateway(simulated_cluster()) as gateway:
        writes, other = HeldWrites(gateway), gateway.connect(keyspace)
        wires = flood(gateway, keyspace, command)
        other.wait(lambda: writes.in_flight_bytes > 3_000_000)
        assert other.pipeline("SET small 1", "GET small") == [OK, b"1"]
        writes.released.set()
        count = VALUES if command == "SET" else 1
        assert [wire.replies(count) for wire in wires] == [[OK] * count] * CONNECTIONS
    assert writes.peak_bytes <= 4 << 20


def test_a_large_write_that_gets_no_turn_is_not_sent(monkeypatch):
    with simulated_gateway(simulated_cluster()) as gateway:
        writes, late = HeldWrites(gateway), gateway.connect()
        wires = flood(gateway, "one", "MSET")
        late.wait(lambda: writes.in_flight_bytes > 3_000_000)
        command = ("MSET", *(each for number in range(VALUES) for each in (f"late {number}", VALUE)))
        with monkeypatch.context() as impatient:
            impatient.setattr(store, "_WRITE_SHARE", 1)
            assert late(*command) == Fails("^TRYAGAIN .*nothing was written .*large writes")
        writes.released.set()
        for wire in wires:
            wire.replies(1)
        assert late("EXISTS", "late 0") == 0
        assert late(*command) == OK
