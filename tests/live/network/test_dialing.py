"""Peer reconnection in cases that libzmq does not handle: hanging lookups, changed addresses and protocol errors."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from threading import Event
from time import monotonic

import pytest

from kvbus.core.metrics import Metrics
from kvbus.core.tick import Tick
from kvbus.core.topology import Member, Topology
from kvbus.core.types import NodeIndex
from kvbus.runtime.transport.zmq_transport import Addresses
from kvbus.system.dns import Resolve, resolve
from tests.live.transports import loopback_topology, open_transport, turn_until

NAMES = ("n1", "n2", "n3")
BACK_SECONDS = 10.0


class Hosts:
    """A fake DNS resolver. Lookups of unknown names hang until the test ends."""

    def __init__(self) -> None:
        self.addresses: dict[str, list[str]] = {}
        self.end = Event()

    def resolve(self, host: str) -> Sequence[str]:
        found = self.addresses.get(host)
        if found is None:
            self.end.wait()
            raise OSError("no answer")
        return found


class Node:
    """A manually driven transport and the events that it has received."""

    def __init__(self, topology: Topology, name: str, listen: Addresses, resolve: Resolve = resolve) -> None:
        self.up: dict[str, bool] = {}
        self.downs: list[str] = []
        self.frames: list[bytes] = []
        self.gossip: list[bytes] = []
        self.transport = open_transport(topology, NAMES.index(name), Metrics(), listen=listen, resolve=resolve)

    def turn(self) -> None:
        """Process the pending events."""
        tick = Tick(monotonic(), 0)
        self.transport.poll(tick.now)
        self.gossip += self.transport.gossip()
        self.transport.receive(tick)
        for peer, is_up in tick.links:
            self.up[NAMES[peer]] = is_up
            if not is_up:
                self.downs.append(NAMES[peer])
        self.frames += [frame for _, frame in tick.frames]


Nodes = dict[str, Node]


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    """Yield a dictionary for the test's nodes, and close them afterwards."""
    made: Nodes = {}
    try:
        yield made
    finally:
        for node in made.values():
            node.transport.close()


until = partial(turn_until, seconds=BACK_SECONDS)


def is_whole(nodes: Nodes) -> bool:
    """Return whether all links are up and gossip flows in every direction."""
    others = {name: [other for other in nodes if other != name] for name in nodes}
    for name, node in nodes.items():
        for other in others[name]:
            node.transport.publish(other.encode(), name.encode())
    return all(
        node.up == dict.fromkeys(others[name], True) and {frame.decode() for frame in node.gossip} >= {*others[name]}
        for name, node in nodes.items()
    )


def forget(nodes: Nodes) -> None:
    for node in nodes.values():
        node.gossip.clear()
        node.downs.clear()


def listening_at(member: Member, host: str) -> Addresses:
    ends = [f"tcp://{host}:{address.rpartition(':')[2]}" for address in (member.client, member.peer, member.gossip)]
    return Addresses(client=ends[0], peer=ends[1], gossip=ends[2])


def named(topology: Topology) -> Topology:
    """Return the topology with host names derived from the member names."""
    members = [
        replace(
            member,
            **{end: getattr(member, end).replace("127.0.0.1", f"{member.name}.test") for end in ("peer", "gossip")},
        )
        for member in topology.members
    ]
    return Topology.first(members=members, partitions=4, replicas=3)


def test_hanging_lookup_blocks_no_link_and_the_new_address_is_found(nodes: Nodes) -> None:
    topology = named(loopback_topology(NAMES))
    hosts = Hosts()
    # Nothing listens on n2's first address.
    hosts.addresses = {"n1.test": ["127.0.0.1"], "n2.test": ["127.0.0.9", "127.0.0.1"], "n3.test": ["127.0.0.1"]}
    try:
        for member in topology.members:
            nodes[member.name] = Node(topology, member.name, listening_at(member, "127.0.0.1"), hosts.resolve)
        until(nodes, lambda: is_whole(nodes))
        del hosts.addresses["n3.test"]
        nodes.pop("n3").transport.close()
        until(nodes, lambda: all(node.up["n3"] is False for node in nodes.values()))
        forget(nodes)
        dead_until = monotonic() + 5.0
        while monotonic() < dead_until:
            nodes["n1"].frames.clear()
            assert nodes["n2"].transport.send_peers({NodeIndex(0): [b"served"]})
            until(nodes, lambda: nodes["n1"].frames == [b"served"], seconds=1.0)
        assert not any(node.downs for node in nodes.values())
        hosts.addresses["n3.test"] = ["127.0.0.2"]
        nodes["n3"] = Node(topology, "n3", listening_at(topology.members[2], "127.0.0.2"), hosts.resolve)
        until(nodes, lambda: is_whole(nodes))
    finally:
        hosts.end.set()


def test_node_with_a_new_address_reconnects_promptly_in_both_directions(nodes: Nodes) -> None:
    topology = named(loopback_topology(NAMES))
    hosts = Hosts()
    hosts.addresses = {f"{name}.test": ["127.0.0.1"] for name in NAMES}
    for member in topology.members:
        nodes[member.name] = Node(topology, member.name, listening_at(member, "127.0.0.1"), hosts.resolve)
    until(nodes, lambda: is_whole(nodes))
    for address in ("127.0.0.2", "127.0.0.3", "127.0.0.4"):
        nodes.pop("n3").transport.close()
        until(nodes, lambda: not any(node.up["n3"] for node in nodes.values()))
        hosts.addresses["n3.test"] = [address]
        nodes["n3"] = Node(topology, "n3", listening_at(topology.members[2], address), hosts.resolve)
        until(nodes, lambda: nodes["n3"].up == {"n1": True, "n2": True})
        until(nodes, lambda: nodes["n1"].up["n3"] and nodes["n2"].up["n3"], seconds=0.5)


def test_a_link_comes_back_when_swapped_ports_are_corrected(nodes: Nodes) -> None:
    topology = loopback_topology(NAMES)
    right = {member.name: listening_at(member, "127.0.0.1") for member in topology.members}
    swapped = replace(right["n2"], peer=right["n2"].gossip, gossip=right["n2"].peer)
    for name in NAMES:
        nodes[name] = Node(topology, name, swapped if name == "n2" else right[name])
    wrong_until = monotonic() + 3.0
    until(nodes, lambda: monotonic() > wrong_until)
    assert nodes["n1"].up == {"n3": True}
    nodes.pop("n2").transport.close()
    forget(nodes)
    nodes["n2"] = Node(topology, "n2", right["n2"])
    until(nodes, lambda: is_whole(nodes))


def test_node_at_another_members_address_is_not_mistaken_for_it(nodes: Nodes) -> None:
    topology = named(loopback_topology(NAMES))
    hosts = Hosts()
    hosts.addresses = {f"{name}.test": ["127.0.0.1"] for name in NAMES}
    # n1 has n3's address configured for n2.
    lost = replace(topology.members[1], peer=topology.members[2].peer, gossip=topology.members[2].gossip)
    members = [topology.members[0], lost, topology.members[2]]
    misled = Topology.first(members=members, partitions=4, replicas=3)
    nodes["n1"] = Node(misled, "n1", listening_at(topology.members[0], "127.0.0.1"), hosts.resolve)
    nodes["n3"] = Node(topology, "n3", listening_at(topology.members[2], "127.0.0.1"), hosts.resolve)
    until(nodes, lambda: nodes["n1"].up == {"n3": True} and "n2" in nodes["n1"].transport.refusals())
    assert nodes["n1"].transport.refusals() == {"n2": "this is n3, not n2; correct the address of n2"}
