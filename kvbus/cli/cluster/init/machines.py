"""Parsing and validation of the machine list in ``kvbus init --members``."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from kvbus.errors import ConfigError

CONFIG_DIR, DATA_DIR = "/etc/kvbus", "/var/lib/kvbus"
CLIENT_PORT, PEER_PORT, GOSSIP_PORT, HTTP_PORT = 7400, 7401, 7402, 7403
_PORTS_PER_NODE = 10
_EXAMPLE = "n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3"
_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9_.-]{0,63}")
_HOST = re.compile(r"[A-Za-z0-9_.-]+")


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine that runs one or more nodes.

    ``host`` is a host name or an IP address, with brackets around an IPv6 address. ``dc`` may be empty.
    """

    name: str
    host: str
    dc: str = ""


@dataclass(frozen=True, slots=True)
class Node:
    """A node on a machine.

    If the cluster has several nodes per machine, ``number`` counts them from 1, and each machine is treated as a rack.
    Otherwise ``number`` is 0, and the node has the name of its machine.
    """

    machine: Machine
    number: int = 0

    @property
    def name(self) -> str:
        return f"{self.machine.name}-{self.number}" if self.number else self.machine.name

    @property
    def client(self) -> str:
        """The node's client address."""
        return self._endpoints(self.machine.host)["client"]

    def member(self) -> dict[str, object]:
        """Return the node's entry in ``initial_members``."""
        return {"name": self.name, **self._location(), **self._endpoints(self.machine.host)}

    def own_settings(self, *, joins: bool) -> dict[str, object]:
        """Return the settings that are specific to this node.

        A node that ``joins`` is not in ``initial_members``, so its own settings include its location and host name.
        """
        host = self.machine.host
        is_named = _ip(host) is None
        location = self._location() if joins else {}
        advertised = {"host": host} if is_named and joins else {}
        # A socket can bind to an IP address, but not to a host name.
        bind_host = "0.0.0.0" if is_named else host
        data_dir = f"{DATA_DIR}/{self.number}" if self.number else DATA_DIR
        return {
            "node": {"name": self.name, "data_dir": data_dir, **location, **advertised},
            "listen": {**self._endpoints(bind_host), "http": f"{bind_host}:{self._port(HTTP_PORT)}"},
        }

    def _location(self) -> dict[str, str]:
        machine = self.machine
        return {**({"dc": machine.dc} if machine.dc else {}), **({"rack": machine.name} if self.number else {})}

    def _endpoints(self, host: str) -> dict[str, str]:
        ports = {"client": CLIENT_PORT, "peer": PEER_PORT, "gossip": GOSSIP_PORT}
        return {purpose: f"tcp://{host}:{self._port(port)}" for purpose, port in ports.items()}

    def _port(self, first: int) -> int:
        return first + _PORTS_PER_NODE * max(0, self.number - 1)


def nodes_on(machine_list: Sequence[Machine], numbers: Sequence[int]) -> list[Node]:
    """Return a node for each machine and number.

    Raises:
        ConfigError: A node's name would be too long.
    """
    nodes = [Node(machine, number) for machine in machine_list for number in numbers]
    for node in nodes:
        if _NAME.fullmatch(node.name) is None:
            raise ConfigError(f"--members: the node name {node.name} exceeds 64 characters; shorten the machine's name")
    return nodes


def machines(text: str) -> list[Machine]:
    """Parse ``NAME=ADDRESS,…``. A name may include a data centre, as in ``n1@east=10.0.0.1``.

    Raises:
        ConfigError: The list is invalid.
    """
    parsed = [_machine(entry.strip()) for entry in text.split(",") if entry.strip()]
    if not parsed:
        raise ConfigError(f"--members lists no machines; write --members {_EXAMPLE}")
    for field, values in (("name", [each.name for each in parsed]), ("address", [each.host for each in parsed])):
        duplicate = next((value for value in values if values.count(value) > 1), None)
        if duplicate is not None:
            raise ConfigError(f"--members lists {duplicate} twice; give each machine its own {field}")
    loopback = [each for each in parsed if _is_loopback(each.host)]
    if loopback and len(loopback) < len(parsed):
        host, name = loopback[0].host, loopback[0].name
        raise ConfigError(
            f"--members: {host} is a loopback address; use the address at which the other machines reach {name}"
        )
    check_data_centres(parsed)
    return parsed


def _machine(entry: str) -> Machine:
    label, equals, host = (part.strip() for part in entry.partition("="))
    name, at, dc = label.partition("@")
    if not equals or not host:
        raise ConfigError(f"--members: {entry!r} has no address; write NAME=ADDRESS, such as {_EXAMPLE}")
    for each in (name, dc) if at else (name,):
        if _NAME.fullmatch(each) is None:
            raise ConfigError(
                f"--members: {each!r} in {entry!r} is not a valid name; use 1 to 64 characters from A-Z a-z 0-9 _ . -"
            )
    address = _ip(host)
    if address is None and _HOST.fullmatch(host) is None:
        ports = f"{CLIENT_PORT} to {HTTP_PORT}"
        raise ConfigError(
            f"--members: {host!r} is not a valid address; omit the port, because all nodes use ports {ports}"
        )
    # A host name never ends in a number, so this is a mistyped IP address.
    if address is None and host.rpartition(".")[2].isdigit():
        raise ConfigError(
            f"--members: {host!r} is not a valid address; use an IP address such as 10.0.0.1, or a host name"
        )
    if address is not None and ip_address(address).is_unspecified:
        raise ConfigError(
            f"--members: {host} is a wildcard address; use the address at which the other machines reach {name}"
        )
    return Machine(name, f"[{address}]" if address and ":" in address else address or host, dc)


def _ip(host: str) -> str | None:
    """Return the canonical form of an IP address without brackets, or None for a host name."""
    try:
        return str(ip_address(host.strip("[]")))
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    address = _ip(host)
    return host == "localhost" if address is None else ip_address(address).is_loopback


def check_data_centres(machine_list: Sequence[Machine]) -> None:
    """Raise ``ConfigError`` if only some of the machines have a data centre."""
    without_dc = [each.name for each in machine_list if not each.dc]
    if without_dc and any(each.dc for each in machine_list):
        raise ConfigError(
            f"--members: {without_dc[0]} has no data centre, but other machines do; write {without_dc[0]}@DC=ADDRESS"
        )
