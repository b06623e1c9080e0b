"""The gateway's replies to ``INFO`` and ``MEMORY USAGE``."""

from mmap import mmap

import pytest

from kvbus.gateway.redis import scans
from tests.sim.support.redis_gateway import simulated_cluster, simulated_gateway

BALLAST_MIB = 64


def info(redis, *sections):
    lines = redis("INFO", *sections).decode().split("\r\n")
    return dict(line.split(":", 1) for line in lines if ":" in line)


def test_info_describes_the_gateway_process():
    with simulated_gateway(simulated_cluster()) as gateway:
        redis, other = gateway.connect(), gateway.connect()
        other.pipeline("PING", "PING", "NOTHING")
        before = info(redis)
        assert (before["arch_bits"], before["connected_clients"]) == ("64", "2")
        assert (before["total_commands_processed"], before["total_error_replies"]) == ("3", "1")
        assert float(before["used_cpu_user"]) > 0

        other.close()
        # A new mapping always adds resident memory, whereas the allocator may reuse what earlier tests have freed.
        with mmap(-1, BALLAST_MIB << 20) as ballast:
            for _ in range(BALLAST_MIB):
                ballast.write(b"x" * (1 << 20))
            after = info(redis)
        assert int(after["used_memory"]) - int(before["used_memory"]) > (BALLAST_MIB << 20) // 2
        assert (after["connected_clients"], after["total_connections_received"]) == ("1", "2")
        assert set(info(redis, "CLIENTS")) == {"connected_clients", "maxclients", "blocked_clients"}


def test_info_counts_the_keys_of_each_database_and_estimates_a_large_one(monkeypatch):
    monkeypatch.setattr(scans, "_COUNTED_PAGES", 1)
    cluster = simulated_cluster()
    with simulated_gateway(cluster) as gateway:
        redis = gateway.connect()
        assert redis("INFO", "keyspace") == b"# Keyspace\r\n"
        redis.pipeline("SET a 1", "SET b 2 EX 100")
        cluster.client(keyspace="default").put_many({b"%d" % number: b"v" for number in range(3000)})
        small, large = (dict(each.split("=") for each in info(redis)[db].split(",")) for db in ("db0", "db2"))
        assert (small["keys"], small["expires"], round(int(small["avg_ttl"]), -4)) == ("2", "1", 100_000)
        assert (int(large["keys"]), large["expires"]) == (pytest.approx(3000, rel=0.15), "0")
        assert b"loading:0" in redis.pipeline("MULTI", "INFO", "EXEC")[2][0]


def test_info_omits_the_keyspace_section_while_the_cluster_is_down():
    cluster = simulated_cluster()
    with simulated_gateway(cluster) as gateway:
        redis = gateway.connect()
        redis("SET", "a", "1")
        cluster.kill("n1")
        reply = redis("INFO")
        assert (b"loading:0" in reply, b"Keyspace" in reply) == (True, False)


def test_memory_usage_grows_with_the_contents_of_a_key():
    with simulated_gateway(simulated_cluster()) as gateway:
        redis = gateway.connect()
        redis.pipeline("SELECT 4", ("SET", "text", b"x" * 500), ("HSET", "hash", "f", b"x" * 900), "SADD set a b")
        sizes = redis.pipeline(*(f"MEMORY USAGE {key}" for key in ("text", "hash SAMPLES 0", "set", "absent")))
        assert sizes == [504, pytest.approx(905, abs=20), pytest.approx(25, abs=20), None]
        for command in ("MEMORY STATS", "MEMORY USAGE", "MEMORY USAGE text FAST 1"):
            assert "has only MEMORY USAGE" in redis(*command.split())
