"""Parsing of cluster URLs (``kvbus://host:port[,host:port…][/keyspace][?option=value&…]``) and of node addresses.

No message quotes its input, because a URL or an address for another system may contain a password.
"""

import re
from collections.abc import Sequence
from socket import inet_aton
from typing import Any, NamedTuple
from urllib.parse import unquote

from kvbus.core.addresses import is_address, split_address
from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS, MAX_FAILURE_TIMEOUT_MS
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.request import MAX_DEADLINE_MS
from kvbus.errors import ConfigError

DEFAULT_PORT = 7400
DIRECT_ROUTING = "?routing=direct"
"""The end of a URL whose client sends all requests to the first reachable address."""
SIMULATION = "?simulation="
"""The start of the query in the URL of a simulated cluster."""
_SCHEME = "kvbus://"
_EXAMPLE = "write it as kvbus://host:port,host:port/keyspace"
_OPTIONS = f"routing=direct, retry_writes=true or false, failure_timeout_ms, and deadline_ms=1 to {MAX_DEADLINE_MS}"
_FAILURE_TIMEOUTS_MS = range(DEFAULT_FAILURE_TIMEOUT_MS, MAX_FAILURE_TIMEOUT_MS + 1)
_FLAGS = {"true": True, "1": True, "false": False, "0": False}


class Endpoint(NamedTuple):
    """A parsed cluster URL: node addresses in ZeroMQ's form (``tcp://host:port``) and a keyspace."""

    addresses: tuple[str, ...]
    keyspace: str


def parse_url(url: str) -> Endpoint:
    """Parse a cluster URL. The port defaults to 7400, and the keyspace defaults to ``default``.

    >>> parse_url("kvbus://db1:7400,db2/ledger")
    Endpoint(addresses=('tcp://db1:7400', 'tcp://db2:7400'), keyspace='ledger')
    """
    if not url.startswith(_SCHEME):
        raise ConfigError(f"the URL does not start with {_SCHEME}; {_EXAMPLE}")
    if SIMULATION in url:
        raise ConfigError(
            "the URL belongs to a simulated cluster, which only from_url can reach during the test and in its "
            "process; run pytest with --kvbus-mode real"
        )
    location = split_options(url)[0].removeprefix(_SCHEME)
    hosts, _, path = location.partition("/")
    if "/" in path or "?" in location or "#" in location or "@" in hosts:
        raise ConfigError(f"the URL may contain only nodes, a keyspace and options; {_EXAMPLE}")
    addresses = tuple(f"tcp://{_host_and_port(part.strip())}" for part in hosts.split(","))
    return Endpoint(addresses, unquote(path) or DEFAULT_KEYSPACE)


def split_options(url: str) -> tuple[str, dict[str, Any]]:
    """Return a URL without its options, and the options as arguments for a client.

    >>> split_options("kvbus://db1/ledger?retry_writes=true&deadline_ms=10000")
    ('kvbus://db1/ledger', {'retry_writes': True, 'deadline_ms': 10000})
    """
    location, separator, query = url.partition("&" if SIMULATION in url else "?")
    options: dict[str, Any] = {}
    if not url.startswith(_SCHEME):
        return url, options
    for part in query.split("&") if separator else ():
        name, _, text = part.partition("=")
        if name in options:
            raise ConfigError(f"the URL sets {name} twice; remove one of them")
        if part == "routing=direct":
            options[name] = text
        elif name == "retry_writes" and text.lower() in _FLAGS:
            options[name] = _FLAGS[text.lower()]
        elif name == "deadline_ms" and re.fullmatch("[0-9]{1,9}", text) and 0 < int(text) <= MAX_DEADLINE_MS:
            options[name] = int(text)
        elif name == "failure_timeout_ms":
            options[name] = checked_failure_timeout(int(text) if re.fullmatch("[0-9]{1,9}", text) else text)
        else:
            raise ConfigError(f"the URL has an unknown or invalid option; {_EXAMPLE}, and add any of {_OPTIONS}")
    return location, options


def checked_failure_timeout(value: object) -> int:
    """Return ``value`` if it is a valid ``failure_timeout_ms``, and raise ``ConfigError`` otherwise."""
    if not isinstance(value, int) or value not in _FAILURE_TIMEOUTS_MS:
        raise ConfigError(
            f"failure_timeout_ms is invalid; set it to a whole number from {_FAILURE_TIMEOUTS_MS[0]} to "
            f"{_FAILURE_TIMEOUTS_MS[-1]}, or omit it"
        )
    return value


def parse_addresses(addresses: str | Sequence[str]) -> tuple[str, ...]:
    """Return node addresses in ZeroMQ's form, without duplicates. A string is split at commas.

    >>> parse_addresses("tcp://db1:7400,db2")
    ('tcp://db1:7400', 'tcp://db2:7400')
    """
    parts = addresses.split(",") if isinstance(addresses, str) else addresses
    if not (parsed := tuple(dict.fromkeys(_address(part.strip()) for part in parts))):
        raise ConfigError("no node address is given; give at least one, such as tcp://127.0.0.1:7400")
    return parsed


def has_host_name(address: str) -> bool:
    """Return whether a node address contains a host name, which may resolve to several IP addresses."""
    host, _ = split_address(address)
    if not address.startswith("tcp://") or ":" in host:
        return False
    try:
        inet_aton(host)
    except OSError:
        return True
    return False


def _address(text: str) -> str:
    if text.startswith(("ipc://", "inproc://")):
        return text
    if "://" in text and not text.startswith("tcp://"):
        raise ConfigError("a node address has another scheme; write it as tcp://host:port, or pass a URL to from_url")
    return f"tcp://{_host_and_port(text.removeprefix('tcp://'))}"


def _host_and_port(part: str) -> str:
    for address in (part, f"{part}:{DEFAULT_PORT}"):
        if is_address(address) and split_address(address)[0] != "*":
            return address
    raise ConfigError(f"a node needs a valid host, in brackets for IPv6, and a port from 1 to 65535; {_EXAMPLE}")
