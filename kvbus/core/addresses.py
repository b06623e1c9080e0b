"""Network addresses of the form ``host:port``, with or without ZeroMQ's prefix ``tcp://``.

``urlsplit`` does not fit them. It accepts credentials and paths, drops line breaks, and changes the case of a host.
"""

import re
from ipaddress import ip_address

_ADDRESS = re.compile(r"(?:[\w.-]+|\*|\[[0-9A-Fa-f:.]+(?:%[\w.-]+)?\]):([0-9]{1,5})")
_MAX_PORT = 65_535


def is_address(text: str, *, lowest_port: int = 1) -> bool:
    """Return whether ``text`` is ``host:port``. The host is a name, ``*`` or an IP address, in brackets for IPv6."""
    match = _ADDRESS.fullmatch(text)
    return match is not None and lowest_port <= int(match[1]) <= _MAX_PORT


def split_address(address: str) -> tuple[str, str]:
    """Return the host, without brackets, and the port. Check input with :func:`is_address` first.

    >>> split_address("tcp://[::1]:7400")
    ('::1', '7400')
    """
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    return host.strip("[]"), port


def join_address(host: str, port: int | str) -> str:
    """Return ``host:port``, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ip_address(host: str) -> bool:
    """Return whether a host is an IPv4 or IPv6 address, and not a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_wildcard(address: str) -> bool:
    """Return whether an address means all interfaces. Such an address can be bound but not connected to."""
    host, _ = split_address(address)
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return host == "*"


def in_domain(address: str, domain: str) -> str:
    """Append ``domain`` to the host of ``tcp://host:port``, unless it is an IP address or already qualified."""
    host, port = split_address(address)
    if not domain or host.endswith((".", f".{domain}")) or is_ip_address(host):
        return address
    return f"tcp://{host}.{domain}:{port}"
