"""Detection of partitions that have several replicas on one host."""

from collections import Counter
from collections.abc import Sequence
from ipaddress import ip_address

from kvbus.core.addresses import split_address


def host_of(address: str) -> str:
    """Return the host of ``tcp://host:port``. Host names are not resolved.

    The result is empty for a wildcard, and for a loopback address, because a local cluster shares its host on purpose.
    """
    host = split_address(address)[0].lower()
    try:
        ip = ip_address(host)
    except ValueError:
        return "" if host in ("*", "localhost") else host
    return "" if ip.is_loopback or ip.is_unspecified else str(ip)


def shared_partitions(hosts: Sequence[str], owners: Sequence[Sequence[int]]) -> dict[str, int]:
    """Count the partitions of which each host has several replicas. ``owners`` holds indexes into ``hosts``."""
    rows = (Counter(hosts[node] for node in row) for row in owners)
    return Counter(host for row in rows for host, count in row.items() if host and count > 1)


def shared_host_warnings(hosts: Sequence[str], owners: Sequence[Sequence[int]]) -> list[str]:
    """Return a warning for each host with several replicas of a partition."""
    return [
        f"{count} of {len(owners)} partitions have several replicas on host {host}, which can fail together; "
        "give each machine its own rack, and use at least as many machines as replicas"
        for host, count in sorted(shared_partitions(hosts, owners).items())
    ]
