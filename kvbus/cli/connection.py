"""Find the cluster that a command is for, and talk to it."""

from __future__ import annotations

import os
import socket
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Literal, NamedTuple, cast
from urllib.parse import quote

import typer

from kvbus.client.api.member_id import ANYBODY, Expected, MemberId
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.membership.addresses import is_wildcard
from kvbus.errors import UnknownKeyspace
from kvbus.local.folder import ClusterFolder
from kvbus.system.shell_quoting import shell_word

if TYPE_CHECKING:
    from kvbus.client import Client

Routing = Literal["direct", "topology"]
_CONNECT_SECONDS = 1.0
_LOOK_UP_SECONDS = 2.0
"""For looking a name up and trying its addresses; a name server that does not answer takes ten."""


@dataclass(frozen=True, slots=True)
class NodeView:
    """A member as the topology tells it."""

    name: str
    client: str
    dc: str
    rack: str
    weight: float
    status: str
    """By the gossip of all nodes: ``up``, ``suspect`` or ``down``."""
    witnesses: tuple[str, ...]
    """Who suspects it."""
    link: str
    """What the node that answers sees of it: ``up``, ``silent`` or ``down``."""
    is_gone: bool = False
    """Whether it has left the cluster; its short id is never given again."""
    is_leaving: bool = False
    """Whether the others are taking over what it holds."""
    node_id: str = ""
    """Its data directory's id; empty where the node that answers has not met it."""
    is_witness: bool = False
    """Whether it votes in CP keyspaces and holds no data."""


_chosen_key: list[Path] = []


def choose_key(key: Path | None) -> None:
    """Take the key file that the user names before the command: it goes before all others."""
    _chosen_key[:] = [] if key is None else [key]


def key_for(folder: Path | None, connect: str | None) -> str | Path | None:
    """Return the key file to use: the user's, or that of a local cluster, which may need none; None: KVBUS_KEY's."""
    if _chosen_key:
        return _chosen_key[0]
    folder, connect = told_place(folder, connect)
    return ClusterFolder(folder).client_key(os.environ) if folder is not None and connect is None else None


class Target(NamedTuple):
    """A node to talk to: its client address, who must answer there, and the key file that it wants to see."""

    address: str
    member: MemberId
    key: str | Path | None


def node_views(topology: Mapping[str, object], reached: str) -> list[NodeView]:
    """Return the members by short id, out of a node's reply to ``topology``.

    A node that listens everywhere tells no address: it is the one that was ``reached``.
    """
    return [
        NodeView(
            name=str(entry["name"]),
            client=reached if (told := entry["client"]) is None or is_wildcard(str(told)) else str(told),
            dc=str(entry["dc"]),
            rack=str(entry["rack"]),
            weight=float(cast("float", entry["weight"])),
            # A node of an earlier version tells only its link.
            status=str(entry.get("gossip_status", entry["status"])),
            witnesses=tuple(map(str, cast("Sequence[object]", entry.get("witnesses", ())))),
            link=str(entry["status"]),
            is_gone=entry["status"] == "gone",
            is_leaving=bool(entry.get("leaving")),
            node_id=str(entry.get("node_id") or ""),
            is_witness=bool(entry.get("witness")),
        )
        for entry in cast("Sequence[Mapping[str, object]]", topology["nodes"])
    ]


def addresses(folder: Path | None, connect: str | None) -> list[str]:
    """Return the client addresses to try, in order: from ``--connect``, ``--dir``, or their variables.

    Raises:
        typer.BadParameter: nothing says where the cluster is, or an address is malformed.
        ConfigError: the folder holds no cluster.
    """
    folder, connect = told_place(folder, connect)
    if connect is not None:
        return [_checked(part.strip()) for part in connect.split(",")]
    if folder is not None:
        return [node.client for node in ClusterFolder(folder).nodes()]
    raise typer.BadParameter(
        "say where the cluster is: --dir D for one on this machine, or --connect tcp://host:port[,…] "
        "(KVBUS_DIR and KVBUS_CONNECT do the same)"
    )


def told_place(folder: Path | None, connect: str | None) -> tuple[Path | None, str | None]:
    """Return what the options say, or else their variables."""
    if connect is None and folder is None:
        connect = os.environ.get("KVBUS_CONNECT") or None
        named = os.environ.get("KVBUS_DIR")
        folder = Path(named) if named else None
    return folder, connect


def _checked(given: str) -> str:
    address = given if "://" in given else f"tcp://{given}"
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    is_port = port.isdecimal() and 0 < int(port) < 1 << 16
    if not address.startswith("tcp://") or not host or not is_port:
        raise typer.BadParameter(f"{given!r} is no node address; write tcp://host:port, several separated by commas")
    return address


def listens(address: str) -> bool:
    """Say whether somebody takes connections at ``tcp://host:port``."""
    return _connects(address) is True


def is_refused(address: str) -> bool:
    """Say whether the machine of ``tcp://host:port`` answers that nobody listens there."""
    return _connects(address) is False


def _connects(address: str) -> bool | None:
    """Try to connect; None when nothing is known, because nobody answered or there is no such address."""
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    found: list[bool] = []

    def connect() -> None:
        try:
            socket.create_connection((host.strip("[]"), int(port)), _CONNECT_SECONDS).close()
        except ConnectionRefusedError:
            found.append(False)
        except (OSError, OverflowError):
            return
        else:
            found.append(True)

    thread = Thread(target=connect, daemon=True)
    thread.start()
    thread.join(_LOOK_UP_SECONDS)
    return found[0] if found else None


def moving_replicas(topology: Mapping[str, object]) -> Sequence[tuple[int, int | None, int]]:
    """Return the replicas that are still to move: partition, from whom, to whom; of an earlier version's node none."""
    return cast("Sequence[tuple[int, int | None, int]]", topology.get("moving", ()))


class Progress(NamedTuple):
    """How many replicas of partitions are still to move to another node, and how many there are."""

    moving: int
    replicas: int

    @classmethod
    def of(cls, topology: Mapping[str, object]) -> Progress:
        """Read it out of a node's reply to ``topology``."""
        return cls(len(moving_replicas(topology)), sum(map(len, cast("Sequence[Sequence[int]]", topology["owners"]))))

    def text(self, leaving: Sequence[str], stats: Sequence[Mapping[str, int]] = ()) -> str:
        """Tell it for people, with who is leaving and what the nodes' ``stats`` say; empty where nothing moves."""
        verb = "is" if len(leaving) == 1 else "are"
        whose = f"{', '.join(leaving)} {verb} leaving; " if leaving else ""
        if leaving and not self.moving:
            return f"{whose}all replicas have moved, and their old copies are being removed"
        if not self.moving:
            return ""
        said = f"{whose}{self.moving} of {self.replicas} replicas are still to move"
        if copied := sum(each.get("copied_replicas", 0) for each in stats):
            said += f", {copied} of them copied already"
        if seconds := max((each.get("copying_seconds_left", 0) for each in stats), default=0):
            said += f"; about {seconds} s left" if seconds < 120 else f"; about {round(seconds / 60)} min left"
        return said


NOTHING_MOVES = Progress(0, 0)


class Connection:
    """A client of one node, which coordinates, and what that node says about the cluster."""

    def __init__(self, client: Client, keyspace: str, address: str, key: str | Path | None) -> None:
        self.client = client
        self.key = key
        self.keyspace = keyspace
        self._address = address

    @cached_property
    def hello(self) -> Mapping[str, object]:
        """The node's introduction."""
        return self.client.hello()

    @cached_property
    def topology(self) -> Mapping[str, object]:
        """The cluster's members and who owns what, as the node knows it."""
        return self.client.topology()

    @property
    def nodes(self) -> list[NodeView]:
        """The members by short id."""
        return node_views(self.topology, self._address)

    @property
    def members(self) -> list[NodeView]:
        """The members that have not left."""
        return [node for node in self.nodes if not node.is_gone]

    def target(self, node: NodeView) -> Target:
        """Return a member as one to talk to."""
        return Target(node.client, MemberId(str(self.hello["cluster"]), node.name, node.node_id), self.key)

    def mode(self) -> str:
        """Return the mode of the command's keyspace.

        Raises:
            UnknownKeyspace: there is no such keyspace.
        """
        return str(self._keyspace["mode"])

    def newest_counts(self) -> bool:
        """Say whether the keyspace has ``conflicts = "newest"``, where every write is one without a context.

        Raises:
            UnknownKeyspace: there is no such keyspace.
        """
        return self._keyspace.get("conflicts") == "newest"

    @property
    def keyspaces(self) -> Mapping[str, Mapping[str, object]]:
        """The cluster's keyspaces, as the node describes them."""
        return cast("Mapping[str, Mapping[str, object]]", self.hello["keyspaces"])

    @property
    def _keyspace(self) -> Mapping[str, object]:
        if self.keyspace not in self.keyspaces:
            raise UnknownKeyspace(f"no keyspace {self.keyspace!r}; there are: {', '.join(sorted(self.keyspaces))}")
        return self.keyspaces[self.keyspace]

    def clock(self, ctx: bytes | None) -> list[tuple[str, int]]:
        """Return a context's number of events by server name."""
        if not ctx:
            return []
        from kvbus.plugins import token_clock

        events = token_clock(self.mode(), ctx)
        return sorted((self._name(server), count) for server, count in events.items())

    def dots(self, ctx: bytes | None) -> list[tuple[str, int, int, int]]:
        """Return a context's events as runs: (server name, epoch, first counter, last counter)."""
        if not ctx:
            return []
        from kvbus.plugins import token_dots

        runs = token_dots(self.mode(), ctx)
        return sorted((self._name(server), epoch, first, last) for server, epoch, first, last in runs)

    def _name(self, server: int) -> str:
        nodes = self.nodes
        return nodes[server].name if server < len(nodes) else f"#{server}"


@contextmanager
def connected(
    folder: Path | None, connect: str | None, keyspace: str, routing: Routing = "direct"
) -> Generator[Connection]:
    """Connect to the first address that answers; with ``direct`` routing that node coordinates all requests.

    Raises:
        Unreachable: nobody listens at any of them.
    """
    from kvbus.client import Unreachable

    tried = addresses(folder, connect)
    folder, connect = told_place(folder, connect)
    expected = ClusterFolder(folder).member_ids() if folder is not None and connect is None else ANYBODY
    for number, address in enumerate(tried):
        if listens(address):
            with _opened(tried[number:], expected, keyspace, routing, key_for(folder, connect)) as link:
                yield link
            return
    start = f"start them: kvbus cluster up --dir {shell_word(folder)}" if connect is None else "start one"
    raise Unreachable(f"no node listens at {', '.join(tried)}; {start}, or give other addresses")


@contextmanager
def connected_to(target: Target) -> Generator[Connection]:
    """Connect to one node, and to nobody else who may answer at its address."""
    with _opened([target.address], {target.address: target.member}, DEFAULT_KEYSPACE, "direct", target.key) as link:
        yield link


@contextmanager
def _opened(
    tried: Sequence[str], expected: Expected, keyspace: str, routing: Routing, key: str | Path | None
) -> Generator[Connection]:
    from kvbus.client import Client

    hosts = ",".join(each.removeprefix("tcp://") for each in tried)
    url = f"kvbus://{hosts}/{quote(keyspace, safe='', errors='replace')}"
    with Client.from_url(url, routing=routing, expected=expected, key=key) as client:
        yield Connection(client, keyspace, tried[0], key)
