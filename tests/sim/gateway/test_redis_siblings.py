"""The gateway refuses a keyspace that keeps siblings, because Redis clients cannot see them."""

import asyncio

import pytest
from structlog.testing import capture_logs

from kvbus.gateway.databases import Databases
from kvbus.gateway.settings import Address, Settings
from kvbus.gateway.users import User
from tests.sim.support.redis_gateway import STOPPED_CLOCK, AwaitableClient, simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, QUEUED, Fails

REFUSED = Fails("^ERR keyspace '.*' keeps siblings.* of its own.*=NEW_NAME --create.* add NEW_NAME --conflicts newest$")
COMMANDS = [
    *("GET k", "SET k 2", "SET k 2 EX 9", "SET k 2 NX", "DEL k", "DEL k j", "MGET k j", "EXPIRE k 9", "INCR k"),
    *("HSET h f 1", "WATCH k", "SCAN 0", "KEYS *", "DBSIZE", "FLUSHDB", "FLUSHALL"),
    ("EVAL", "return redis.call('del', KEYS[1])", 1, "k"),
]


@pytest.fixture
def cluster():
    return simulated_cluster()


def set_conflicts(cluster, conflicts):
    cluster.client().admin("keyspace", {"name": "default", "conflicts": conflicts})


def test_every_command_on_keys_is_refused_and_other_databases_are_served(cluster):
    set_conflicts(cluster, "siblings")
    cluster.client().put("k", "1")
    with simulated_gateway(cluster) as gateway, capture_logs() as logs:
        redis, other = gateway.connect("default"), gateway.connect("one")
        assert other("SET k 1") == OK
        assert redis.pipeline("MULTI", "DEL k", "EXEC", "PING") == [OK, QUEUED, REFUSED, b"PONG"]
        assert redis.pipeline(*COMMANDS) == [REFUSED] * len(COMMANDS)
        assert other("GET k") == b"1"
        assert other("INFO keyspace") == b"# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\n"
    assert cluster.client().get("k").value == b"1"
    assert {each["kind"] for each in logs if each["event"] == "redis_refused"} == {"siblings"}


def test_the_gateway_starts_and_names_the_database(cluster):
    set_conflicts(cluster, "siblings")
    user = User("default", AwaitableClient(cluster.client()), clock=STOPPED_CLOCK)
    databases = Databases(Settings([], redis=Address("127.0.0.1", 0)), user, [], cluster.client)
    with capture_logs() as logs:
        assert asyncio.run(databases.prepare())
    (line,) = logs
    assert (line["log_level"], line["database"], line["keyspace"]) == ("warning", 0, "default")
    assert "keeps siblings" in line["refuses"][0]
    assert line["advice"].endswith("--db 0=NEW_NAME --create")


def test_the_first_command_after_a_pause_follows_a_change_of_conflicts(cluster):
    with simulated_gateway(cluster) as gateway:
        redis = gateway.connect("default")
        assert redis("SET k 1") == OK
        set_conflicts(cluster, "siblings")
        gateway.loop.now += 11
        assert redis("SET k 2") == REFUSED
        set_conflicts(cluster, "newest")
        assert redis("GET k") == b"1"


@pytest.mark.parametrize("command", ["GET k", "MGET k", "EXPIRE k 9", "DEL k"])
def test_a_key_with_siblings_is_refused_before_the_settings_are_renewed(cluster, command):
    with simulated_gateway(cluster) as gateway, cluster.client() as client:
        redis = gateway.connect("default")
        assert redis("GET k") is None
        set_conflicts(cluster, "siblings")
        for value in ("fig", "pear"):
            client.put("k", value, ctx=b"")
        assert redis(command) == REFUSED
        assert sorted(client.get("k").values) == [b"fig", b"pear"]


@pytest.mark.parametrize("commands", [["GET k"], ["SET k 1"], ["DEL k j"], ["GET k", "GET j"], ["SET k 1", "INCR j"]])
def test_the_first_command_is_refused_once_a_cp_keyspace_keeps_siblings(cluster, commands):
    with simulated_gateway(cluster) as gateway, cluster.client() as client:
        redis = gateway.connect("one")
        assert redis("GET k") is None
        client.admin("drop_keyspace", {"name": "one"})
        client.admin("keyspace", {"name": "one", "mode": "ap", "placement": "one"})
        cluster.sleep(3)
        assert redis.pipeline(*commands) == [REFUSED] * len(commands)
