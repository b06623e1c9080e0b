"""The values that the gateway reads for one Redis connection stay within a bound."""

import asyncio

import pytest

from kvbus.gateway.redis.connection import MAX_UNREAD_BYTES
from kvbus.gateway.redis.requests import store
from tests.sim.support.redis_gateway import packed, simulated_cluster, simulated_gateway

pytestmark = pytest.mark.tier("nightly")


KEYS = [f"k{number}" for number in range(200)]
VALUE = b"v" * 100


@pytest.fixture
def gateway():
    with simulated_gateway(simulated_cluster()) as running:
        assert running.connect().pipeline(*(("SET", key, VALUE) for key in KEYS)) == [b"OK"] * len(KEYS)
        yield running


def set_value_limit(gateway, monkeypatch, value_bytes):
    """Make the nodes appear to allow values of this size."""
    hello = gateway.client.hello

    async def changed(**options):
        reply = await hello(**options)
        keyspaces = {name: {**each, "value_bytes": value_bytes} for name, each in reply["keyspaces"].items()}
        return {**reply, "keyspaces": keyspaces, "limits": {**reply["limits"], "value_bytes": value_bytes}}

    monkeypatch.setattr(gateway.client, "hello", changed, raising=False)
    gateway.loop.run_until_complete(gateway.service.gateway.users.anonymous.refresh())
    assert gateway.connect()("GET k0") == VALUE


def record_reads(gateway, monkeypatch):
    """Return a list that receives the number of keys of each read."""
    sizes, get_many = [], gateway.client.get_many

    def recording(keys, **options):
        sizes.append(len(keys))
        return get_many(keys, **options)

    monkeypatch.setattr(gateway.client, "get_many", recording, raising=False)
    return sizes


@pytest.mark.parametrize(
    ("value_bytes", "keys_per_command", "most_keys"), [(10_240, 100, 1700), (1 << 20, 10, 70), (1 << 20, 1, 64)]
)
def test_client_that_does_not_read_stops_the_reads(gateway, monkeypatch, value_bytes, keys_per_command, most_keys):
    set_value_limit(gateway, monkeypatch, value_bytes)
    redis, sizes = gateway.connect(), record_reads(gateway, monkeypatch)
    name = "GET" if keys_per_command == 1 else "MGET"
    commands = [(name, *KEYS[first : first + keys_per_command]) for first in range(100)]
    # The transport's buffer is full after the first reply.
    write, redis.get_write_buffer_size = redis.write, lambda: MAX_UNREAD_BYTES
    redis.write = lambda data: (write(data), redis._protocol.pause_writing())
    redis.send(b"".join(map(packed, commands)))
    redis.wait(lambda: redis.received)
    for _ in range(1000):
        gateway.loop.run_until_complete(asyncio.sleep(0))
    # Pipelined GET commands read their keys a second time, and keep only the revisions of that read.
    assert 0 < sum(sizes) / (2 if name == "GET" else 1) <= most_keys

    redis.write = write
    gateway.run(redis._protocol.resume_writing)
    assert redis.replies(100) == [VALUE if name == "GET" else [VALUE] * keys_per_command] * 100


def test_one_command_stops_reading_at_the_reply_limit(gateway, monkeypatch):
    set_value_limit(gateway, monkeypatch, 1 << 20)
    monkeypatch.setattr(store, "MAX_REPLY_BYTES", 100 * len(VALUE))
    redis, sizes = gateway.connect(), record_reads(gateway, monkeypatch)
    assert "read fewer keys" in redis("MGET", *KEYS)
    assert sizes == [64, 64]
    assert redis("MGET", *KEYS[:100]) == [VALUE] * 100


def test_commands_that_need_no_values_accept_any_amount_of_them(gateway, monkeypatch):
    set_value_limit(gateway, monkeypatch, 1 << 20)
    monkeypatch.setattr(store, "MAX_REPLY_BYTES", 2 * len(VALUE))
    redis, sizes = gateway.connect(), record_reads(gateway, monkeypatch)
    assert redis("EXISTS", *KEYS, "missing") == len(KEYS)
    assert len(redis("SCAN 0 COUNT 1000 TYPE string")[1]) == len(KEYS)
    assert redis("WATCH", *KEYS) == b"OK"
    writes = [("SET", key, "new") for key in KEYS[2:]]
    replies = redis.pipeline("MULTI", "EXPIRE k0 100", "SET k1 new GET", *writes, "EXEC")[-1]
    assert replies == [1, VALUE] + [b"OK"] * len(writes)
    assert redis("MGET k0 k1 k2") == [VALUE, b"new", b"new"]
    assert redis("DEL", *KEYS) == len(KEYS)
    assert max(sizes) == 64
