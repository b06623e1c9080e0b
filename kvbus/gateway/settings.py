"""The gateway's settings, and the rule that only loopback addresses may be served without TLS and passwords."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from kvbus.client.api.member_id import ANY_MEMBER, Expected
from kvbus.client.settings import Routing
from kvbus.core.addresses import is_address, join_address, split_address
from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ConfigError

LOOPBACK = "127.0.0.1"
REDIS_DEADLINE_MS = 4500
REDIS_MAX_CLIENTS = 10_000
_HOST_NAME = re.compile(r"[a-z0-9_.-]+")
_HIGHEST_DATABASE = 1023


class Address(NamedTuple):
    """An address to listen on. The port 0 selects a free port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, option: str) -> Address:
        """Parse ``HOST:PORT``. A port without a host means the loopback address."""
        given = text.strip().lower()
        address = given if split_address(given)[0] else join_address(LOOPBACK, given.removeprefix(":"))
        if not is_address(address, lowest_port=0):
            raise ConfigError(f"{option} {text!r} is not an address; write it as 127.0.0.1:PORT or [::1]:PORT")
        host, port = split_address(address)
        return cls({"localhost": LOOPBACK, "*": "0.0.0.0"}.get(host, host), int(port))

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can connect. A host name does not count, because it could resolve to anything."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return False

    def __str__(self) -> str:
        return join_address(self.host, self.port)


@dataclass(frozen=True, slots=True)
class Settings:
    """The validated options of ``kvbus gateway``."""

    nodes: Sequence[str]
    """The client addresses of some nodes."""
    redis: Address | None = None
    http: Address | None = None
    databases: Mapping[int, str] = field(default_factory=lambda: {0: DEFAULT_KEYSPACE})
    """The keyspace of each Redis database number."""
    redis_deadline_ms: int = REDIS_DEADLINE_MS
    """The time after which a Redis command fails. Some clients resend a command after three seconds."""
    redis_max_clients: int = REDIS_MAX_CLIENTS
    """The number of Redis connections above which new ones are rejected."""
    create: bool = False
    """Whether the gateway creates the missing keyspaces of ``databases``."""
    allow_flush: bool = False
    """Whether Redis clients may run ``FLUSHDB`` and ``FLUSHALL``."""
    key: str | Path | None = field(default=None, repr=False)
    """The credentials file that is used if there is no users file."""
    users: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    insecure: bool = False
    hosts: Sequence[str] = ()
    """The host names, in lower case, that HTTP requests without a password may use besides ``localhost``."""
    expected: Expected = field(default_factory=lambda: ANY_MEMBER)
    scripts: bool = True
    """Whether Redis clients may run Lua scripts."""
    routing: Routing = "topology"
    """With ``"direct"``, all requests go to the first of ``nodes`` that is reachable."""
    failure_timeout_ms: int = DEFAULT_FAILURE_TIMEOUT_MS

    def __post_init__(self) -> None:
        if self.redis is None and self.http is None:
            raise ConfigError("the gateway has no listener; give --redis 127.0.0.1:6379, --http 127.0.0.1:8080 or both")
        if self.tls_key is not None and self.tls_cert is None:
            raise ConfigError("--tls-key needs a certificate; give --tls-cert as well")
        for host in self.hosts:
            if not _HOST_NAME.fullmatch(host):
                raise ConfigError(f"--allow-host {host!r} is not a host name; give one name, without scheme or port")
        missing = [name for name, given in (("--tls-cert", self.tls_cert), ("--users", self.users)) if given is None]
        for option, address in (("--redis", self.redis), ("--http", self.http)):
            if address is not None and not address.is_loopback and missing and not self.insecure:
                raise ConfigError(
                    f"{option} {address} is reachable from other machines, which requires TLS and passwords; "
                    f"add {' and '.join(missing)}, or accept the risk with --insecure"
                )


def parse_databases(given: Sequence[str]) -> dict[int, str]:
    """Parse the values of ``--db``. Database 0 is the default keyspace unless it is given."""
    databases: dict[int, str] = {}
    for text in given:
        digits, _, keyspace = (part.strip() for part in text.partition("="))
        number = int(digits) if re.fullmatch("[0-9]{1,4}", digits) else None
        if number is None or number > _HIGHEST_DATABASE or not keyspace or not keyspace.isprintable():
            raise ConfigError(
                f"--db {text!r} must be a number from 0 to {_HIGHEST_DATABASE} and a keyspace, such as --db 0=sessions"
            )
        if databases.setdefault(number, keyspace) != keyspace:
            raise ConfigError(f"--db gives database {number} two keyspaces; use another number for {keyspace}")
    return {0: DEFAULT_KEYSPACE, **databases}
