"""The gateway's reply to ``INFO``."""

from __future__ import annotations

from mmap import mmap

from tests.sim.redis_gateway import simulated_cluster, simulated_gateway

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
