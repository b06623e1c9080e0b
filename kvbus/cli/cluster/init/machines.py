"""The machines of a cluster, as ``kvbus init --members`` names them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from kvbus.errors import ConfigError

DATA_DIR = "/var/lib/kvbus"
CLIENT_PORT, PEER_PORT, GOSSIP_PORT, HTTP_PORT = 7400, 7401, 7402, 7403
_EXAMPLE = "n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3"
_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9_.-]{0,63}")
_HOST = re.compile(r"[A-Za-z0-9_.-]+")


@dataclass(frozen=True, slots=True)
class Machine:
    """A node of its own machine. ``host``: a name, or an address as it stands before a port; ``dc`` may be empty."""

    name: str
    host: str
    dc: str = ""

    @property
    def client(self) -> str:
        """Where clients reach the node."""
        return f"tcp://{self.host}:{CLIENT_PORT}"

    def member(self) -> dict[str, object]:
        """Return the node's entry in ``initial_members``."""
        place = {"dc": self.dc} if self.dc else {}
        peer, gossip = (f"tcp://{self.host}:{port}" for port in (PEER_PORT, GOSSIP_PORT))
        return {"name": self.name, **place, "client": self.client, "peer": peer, "gossip": gossip}

    def own_settings(self, *, joins: bool) -> dict[str, object]:
        """Return what no other node has; one that ``joins`` says itself where it is."""
        is_named = _ip(self.host) is None
        place = {"dc": self.dc} if self.dc and joins else {}
        reached = {"host": self.host} if is_named and joins else {}
        # One can listen at an address, and not at a name.
        here = "0.0.0.0" if is_named else self.host
        return {
            "node": {"name": self.name, "data_dir": DATA_DIR, **place, **reached},
            "listen": {
                "client": f"tcp://{here}:{CLIENT_PORT}",
                "peer": f"tcp://{here}:{PEER_PORT}",
                "gossip": f"tcp://{here}:{GOSSIP_PORT}",
                "http": f"{here}:{HTTP_PORT}",
            },
        }


def machines(text: str) -> list[Machine]:
    """Read ``NAME=ADDRESS,…``, where a name may have its data centre: ``n1@east=10.0.0.1``.

    Raises:
        ConfigError: something is wrong there; the message names the fix.
    """
    found = [_machine(entry.strip()) for entry in text.split(",") if entry.strip()]
    if not found:
        raise ConfigError(f"--members names no machine; write --members {_EXAMPLE}")
    for what, values in (("name", [each.name for each in found]), ("address", [each.host for each in found])):
        twice = next((value for value in values if values.count(value) > 1), None)
        if twice is not None:
            raise ConfigError(f"--members has {twice} twice; give each machine its own {what}")
    here = [each for each in found if _is_loopback(each.host)]
    if here and len(here) < len(found):
        host, name = here[0].host, here[0].name
        raise ConfigError(
            f"--members: {host} is each machine itself; write the address at which the others reach {name}"
        )
    check_places(found)
    return found


def _machine(entry: str) -> Machine:
    place, equals, host = (part.strip() for part in entry.partition("="))
    name, at, dc = place.partition("@")
    if not equals or not host:
        raise ConfigError(f"--members: {entry!r} has no address; write NAME=ADDRESS, such as {_EXAMPLE}")
    for each in (name, dc) if at else (name,):
        if _NAME.fullmatch(each) is None:
            raise ConfigError(f"--members: {each!r} in {entry!r} is no name; use 1 to 64 of A-Z a-z 0-9 _ . -")
    address = _ip(host)
    if address is None and _HOST.fullmatch(host) is None:
        ports = f"{CLIENT_PORT} to {HTTP_PORT}"
        raise ConfigError(f"--members: {host!r} is no address; write it alone, as all nodes take the ports {ports}")
    # No name ends in a number: this is an address with a slip.
    if address is None and host.rpartition(".")[2].isdigit():
        raise ConfigError(f"--members: {host!r} is no address; write one such as 10.0.0.1, or a name")
    if address is not None and ip_address(address).is_unspecified:
        raise ConfigError(f"--members: {host} is no machine's address; write the one at which the others reach {name}")
    return Machine(name, f"[{address}]" if address and ":" in address else address or host, dc)


def _ip(host: str) -> str | None:
    """Return an IP address as it is usually written, without brackets; None for a name."""
    try:
        return str(ip_address(host.strip("[]")))
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    address = _ip(host)
    return host == "localhost" if address is None else ip_address(address).is_loopback


def check_places(found: Sequence[Machine]) -> None:
    """See that all have a data centre, or none.

    Raises:
        ConfigError: some have.
    """
    lost = [each.name for each in found if not each.dc]
    if lost and any(each.dc for each in found):
        raise ConfigError(f"--members: {lost[0]} has no data centre, and others have; write {lost[0]}@DC=ADDRESS")
