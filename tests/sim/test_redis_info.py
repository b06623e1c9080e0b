"""The gateway's reply to ``INFO``."""

from __future__ import annotations

from tests.sim.redis_gateway import simulated_cluster, simulated_gateway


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
        ballast = b"x" * (64 << 20)
        after = info(redis)
        assert int(after["used_memory"]) - int(before["used_memory"]) > len(ballast) // 2
        assert (after["connected_clients"], after["total_connections_received"]) == ("1", "2")
        assert set(info(redis, "CLIENTS")) == {"connected_clients", "maxclients", "blocked_clients"}
