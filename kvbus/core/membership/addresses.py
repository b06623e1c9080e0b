"""Node addresses as ZeroMQ writes them."""

from __future__ import annotations

from ipaddress import ip_address


def is_wildcard(address: str) -> bool:
    """Say whether ``tcp://host:port`` stands for all addresses of a machine: one can listen there, and no more."""
    host = address.removeprefix("tcp://").rpartition(":")[0].strip("[]")
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return host == "*"


def in_domain(address: str, domain: str) -> str:
    """Append ``domain`` to the host of ``tcp://host:port``, unless it is an IP address or already qualified."""
    start, _, port = address.rpartition(":")
    if not domain or start.endswith((".", f".{domain}")):
        return address
    try:
        ip_address(start.removeprefix("tcp://").strip("[]"))
    except ValueError:
        return f"{start}.{domain}:{port}"
    return address
