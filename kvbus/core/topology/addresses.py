"""Helpers for node addresses in ZeroMQ's endpoint syntax."""

from __future__ import annotations

from ipaddress import ip_address


def is_wildcard(address: str) -> bool:
    """Return whether ``tcp://host:port`` means all interfaces. Such an address can be bound but not connected to."""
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
