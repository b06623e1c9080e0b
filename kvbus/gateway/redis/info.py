"""The reply to ``INFO``. The section ``Keyspace`` describes the data, and the others this gateway process."""

import asyncio
import os
import resource
import struct
import sys
from collections.abc import Awaitable, Sequence
from pathlib import Path
from time import time_ns

from prometheus_client import Counter, Gauge

from kvbus import __version__
from kvbus.gateway.redis.replies import Encoded
from kvbus.gateway.redis.service import Service
from kvbus.gateway.users import User

REDIS_VERSION = "7.0.0"
"""The version whose command syntax the gateway follows. Frameworks choose their commands by it."""
_COUNT_SECONDS = 1.0
"""The longest wait for the cluster. Clients send ``INFO`` when they connect, so it must work during an outage."""
_Sections = dict[str, dict[str, object]]


def info_reply(
    service: Service, user: User | None, section_names: Sequence[bytes], *, may_wait: bool
) -> Encoded | Awaitable[Encoded]:
    """Return the named sections, or all sections if none is named. ``Keyspace`` must wait for the cluster."""
    wanted = set(map(bytes.lower, section_names))
    wants_all = not wanted or not wanted.isdisjoint({b"all", b"default", b"everything"})
    sections = {
        title: fields
        for title, fields in _sections(service, user).items()
        if wants_all or title.lower().encode() in wanted
    }
    if user is not None and may_wait and (wants_all or b"keyspace" in wanted):
        return _with_keyspace(sections, service, user)
    return _encoded(sections)


async def _with_keyspace(sections: _Sections, service: Service, user: User) -> Encoded:
    """Add the estimated size of each database that the user can read. As in Redis, an empty one has no line."""
    numbers, deadline = sorted(service.gateway.settings.databases), service.clock.monotonic() + _COUNT_SECONDS
    counts = await asyncio.gather(*(service.database(user, number).scans.estimate(deadline) for number in numbers))
    if any(each is not None for each in counts):
        sections["Keyspace"] = {
            f"db{number}": f"keys={each.keys},expires={each.expires},avg_ttl={each.avg_ttl}"
            for number, each in zip(numbers, counts, strict=True)
            if each is not None and each.keys
        }
    return _encoded(sections)


def _encoded(sections: _Sections) -> Encoded:
    text = "\r\n".join(
        f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in fields.items())
        for title, fields in sections.items()
    ).encode()
    # In RESP3, the text is a verbatim string, which redis-cli prints without quotes.
    return Encoded(b"$%d\r\n%b\r\n" % (len(text), text), b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text))


def _sections(service: Service, user: User | None) -> _Sections:
    metrics, usage = service.gateway.metrics, resource.getrusage(resource.RUSAGE_SELF)
    uptime_seconds, memory_bytes = int(service.clock.monotonic() - service.started), _resident_bytes(usage)
    system = os.uname()
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "server_name": "kvbus",
            "kvbus_version": __version__,
            "os": f"{system.sysname} {system.release} {system.machine}",
            "arch_bits": 8 * struct.calcsize("P"),
            "process_id": os.getpid(),
            "server_time_usec": time_ns() // 1000,
            "uptime_in_seconds": uptime_seconds,
            "uptime_in_days": uptime_seconds // 86_400,
        },
        "Clients": {
            "connected_clients": _redis_total(metrics.connections),
            "maxclients": service.max_clients,
            "blocked_clients": 0,
        },
        "Memory": {
            "used_memory": memory_bytes,
            "used_memory_human": f"{memory_bytes / (1 << 20):.2f}M",
            "used_memory_rss": memory_bytes,
            "number_of_cached_scripts": 0 if user is None else len(service.script_caches[user]),
            "maxmemory": 0,
            "maxmemory_policy": "noeviction",
        },
        "Persistence": {"loading": 0},
        "Stats": {
            "total_connections_received": service.accepted_connections,
            "total_commands_processed": _redis_total(metrics.requests),
            "rejected_connections": service.rejected_connections,
            "evicted_keys": 0,
            "total_error_replies": _redis_total(metrics.errors),
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "CPU": {"used_cpu_sys": f"{usage.ru_stime:.6f}", "used_cpu_user": f"{usage.ru_utime:.6f}"},
        "Cluster": {"cluster_enabled": 0},
    }


def _redis_total(metric: Counter | Gauge) -> int:
    return sum(
        int(sample.value)
        for family in metric.collect()
        for sample in family.samples
        if sample.labels["protocol"] == "redis" and not sample.name.endswith("_created")
    )


def _resident_bytes(usage: resource.struct_rusage) -> int:
    """Return the resident memory of the process, or its peak on a system without ``/proc``."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        return usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
