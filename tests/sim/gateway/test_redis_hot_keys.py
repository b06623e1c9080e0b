"""Gateways that change the same key, on a virtual clock."""

import asyncio

import pytest

from tests.sim.support.redis_gateway import SimulatedGateway, packed, simulated_cluster, simulated_gateway

pytestmark = pytest.mark.tier("nightly")


class Race:
    """A fast gateway whose caller never pauses, and a slow gateway whose reads take 60 ms."""

    def __init__(self, cluster, fast) -> None:
        self.fast, self.slow = fast, SimulatedGateway(cluster, fast.loop, deadline_ms=4500)
        self.rival, self.caller = fast.connect("typed"), self.slow.connect("typed")
        self.rival_waits = []
        read = self.slow.client.get_many

        async def read_slowly(*arguments, **options):
            replies = await read(*arguments, **options)
            await asyncio.sleep(0.06)
            return replies

        self.slow.client.get_many = read_slowly

    def call_rival(self, command) -> None:
        started_at = self.fast.loop.now
        self.rival.received.clear()
        self.rival.send(packed(command))
        self.rival.wait(lambda: self.rival.received)
        assert not self.rival.received.startswith(b"-")
        self.rival_waits.append(self.fast.loop.now - started_at)


@pytest.fixture
def race():
    cluster = simulated_cluster()
    with simulated_gateway(cluster) as fast:
        race = Race(cluster, fast)
        yield race
        fast.loop.run_until_complete(race.slow.service.close())


@pytest.mark.parametrize(
    ("rival", "commands", "read"),
    [
        ("HINCRBY k f 1", ["HINCRBY k f 1"], "HGET k f"),
        ("INCR k", ["MULTI", "GET other", "INCR k", "EXEC"], "GET k"),
    ],
)
def test_a_slow_gateway_gets_its_turns_on_a_hot_key(race, rival, commands, read):
    for _ in range(3):
        race.caller.pipeline(*commands[:-1])
        race.caller.received.clear()
        race.caller.send(packed(commands[-1]))
        while not race.caller.received:
            race.call_rival(rival)
        assert "TRYAGAIN" not in str(race.caller.replies(1))
    assert max(race.rival_waits) < 1
    assert race.fast.connect("typed").pipeline(read, "KEYS *") == [b"%d" % (len(race.rival_waits) + 3), [b"k"]]


def test_a_gateway_that_dies_during_its_turn_does_not_block_the_key(race):
    send = race.slow.client.txn

    async def die_after_a_reservation(**options):
        await send(**options)
        await asyncio.Event().wait()

    race.slow.client.txn = die_after_a_reservation
    race.caller.send(packed("APPEND k slow"))
    for _ in range(60):
        race.call_rival("APPEND k x")
    assert 0.03 < max(race.rival_waits) < 0.5
    assert race.fast.connect("typed")("GET k") == b"x" * 60


def test_a_key_without_contention_needs_few_extra_requests(race):
    for _ in range(40):
        race.call_rival("APPEND k x")
    assert race.fast.client.calls.count("txn") <= 45
    assert max(race.rival_waits) < 0.03
