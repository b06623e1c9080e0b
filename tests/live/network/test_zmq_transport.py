"""Live transports: gossip reaches only the receiver named by its topic, and rejected requests are counted."""

import os
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from random import Random
from select import select
from time import monotonic, sleep
from typing import cast

import pytest
import zmq

from kvbus.core.metrics import Metrics
from kvbus.core.tick import Tick
from kvbus.core.topology.features import REQUIRED
from kvbus.core.types import NodeIndex
from kvbus.runtime.transport.dialing import Dialer
from kvbus.runtime.transport.gossip_port import GossipPort, Subscription
from kvbus.runtime.transport.zmq_transport import Addresses, ZmqTransport
from kvbus.system.dns import Resolver
from kvbus.wire.cbor import decode_map, dumps
from kvbus.wire.hello import Hello, encode_welcome
from kvbus.wire.peer_frames import PEER_PROTOCOL_VERSION
from tests.live.polling import poll
from tests.live.processes import status_bytes
from tests.live.transports import loopback_topology, open_transport
from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

# Some names are prefixes of others.
NAMES = ("n", "n1", "n10", "n2")
ARRIVAL_SECONDS = 20.0


@pytest.fixture
def transports() -> Iterator[Mapping[str, ZmqTransport]]:
    """Yield a live transport per name. Each one subscribes to its own name on all the others."""
    topology = loopback_topology(NAMES)
    with ExitStack() as stack:
        made: dict[str, ZmqTransport] = {}
        for number, name in enumerate(NAMES):
            made[name] = open_transport(topology, number, Metrics())
            stack.callback(made[name].close)
        _wait_for_subscriptions(made)
        yield made


def _wait_for_subscriptions(transports: Mapping[str, ZmqTransport]) -> None:
    """Publish between all pairs until a frame arrives, because frames sent before a subscription are lost."""
    missing = [(sender, receiver) for sender in NAMES for receiver in NAMES if sender != receiver]
    give_up = monotonic() + ARRIVAL_SECONDS
    while missing:
        assert monotonic() < give_up, f"no gossip from {missing}"
        for sender, receiver in missing:
            transports[sender].publish(receiver.encode(), f"probe {sender} {receiver}".encode())
        sleep(0.05)
        for receiver, transport in transports.items():
            for frame in _taken(transport):
                _, sender, meant_for = frame.decode().split()
                assert meant_for == receiver
                if (sender, receiver) in missing:
                    missing.remove((sender, receiver))
    for transport in transports.values():
        _taken(transport)


def _taken(transport: ZmqTransport) -> list[bytes]:
    transport.poll(monotonic())
    return transport.gossip()


def _arrived(transport: ZmqTransport, count: int) -> list[bytes]:
    frames: list[bytes] = []
    poll(lambda: frames.extend(_taken(transport)) or len(frames) >= count, seconds=ARRIVAL_SECONDS, pause_seconds=0.005)
    sleep(0.05)
    return frames + _taken(transport)


@pytest.mark.parametrize("receiver", NAMES[1:])
def test_only_the_named_node_gets_a_frame(transports: Mapping[str, ZmqTransport], receiver: str) -> None:
    transports["n"].publish(receiver.encode(), b"for you")
    assert _arrived(transports[receiver], 1) == [b"for you"]
    assert {name: _taken(transport) for name, transport in transports.items() if name != receiver} == {
        name: [] for name in NAMES if name != receiver
    }


def test_node_gets_no_frames_for_a_name_that_starts_with_its_own(transports: Mapping[str, ZmqTransport]) -> None:
    """libzmq filters by prefix, so the subscription to n1 also matches n10."""
    for number in range(50):
        transports["n2"].publish(b"n10", b"%d" % number)
    transports["n2"].publish(b"n1", b"mine")
    assert _arrived(transports["n10"], 50) == [b"%d" % number for number in range(50)]
    assert _arrived(transports["n1"], 1) == [b"mine"]
    assert _taken(transports["n"]) == []


def test_frames_of_one_sender_arrive_in_order_and_whole(transports: Mapping[str, ZmqTransport]) -> None:
    sent = [b"", b"\x00", *(bytes([number % 256]) * (number * 37) for number in range(500))]
    for frame in sent:
        transports["n1"].publish(b"n2", frame)
    assert _arrived(transports["n2"], len(sent)) == sent


def test_malformed_gossip_messages_are_dropped() -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    publisher, rogue, subscriber = context.socket(zmq.PUB), context.socket(zmq.PUB), context.socket(zmq.SUB)
    try:
        rogue_port = rogue.bind_to_random_port("tcp://127.0.0.1")
        dialer = Dialer(Resolver(), lambda event, fields: None, subscriber, f"tcp://127.0.0.1:{rogue_port}")
        port = GossipPort(publisher, topic=b"n1")
        port.open(NodeIndex(1), Subscription(subscriber, dialer))
        seen: list[bytes] = []
        give_up = monotonic() + ARRIVAL_SECONDS
        while not seen and monotonic() < give_up:
            for message in ([b"n1"], [b"n1", b"a", b"b"], [b"n1", b""] * 50, [b"n11", b"x"], [b"n1", b"fine"]):
                rogue.send_multipart(message)
            sleep(0.05)
            port.receive(seen)
        assert set(seen) == {b"fine"}
    finally:
        context.destroy(0)


def test_publishing_to_an_unknown_topic_is_harmless(transports: Mapping[str, ZmqTransport]) -> None:
    for number in range(10_000):
        transports["n1"].publish(b"nobody", b"%d" % number)
    transports["n1"].publish(b"n2", b"still there")
    assert _arrived(transports["n2"], 1) == [b"still there"]


def test_invalid_connections_to_the_gossip_port_leak_no_memory() -> None:
    """Regression test: a PUB socket that was never used leaked 16 KB per closed connection."""
    topology = loopback_topology(("n1",))
    transport = open_transport(topology, 0, Metrics())
    host, _, port = topology.members[0].gossip.removeprefix("tcp://").rpartition(":")
    random = Random(3)
    try:
        sizes_kib: list[int] = []
        for _ in range(3):
            for _ in range(20):
                for _ in range(100):
                    with socket.create_connection((host, int(port))) as stranger:
                        stranger.sendall(random.randbytes(3000))
                _taken(transport)
            sleep(0.3)
            sizes_kib.append(status_bytes(os.getpid(), "VmRSS") >> 10)
    finally:
        transport.close()
    assert sizes_kib[-1] - sizes_kib[0] < 16_000, "4,000 connections kept 60 MB"


def test_node_reports_peers_that_never_connect_to_it() -> None:
    topology, elsewhere = loopback_topology(("n1", "n2")), loopback_topology(("n1",)).members[0]
    listen = Addresses(client=elsewhere.client, peer=elsewhere.peer, gossip=elsewhere.gossip)
    with ExitStack() as stack:
        astray, found = open_transport(topology, 0, Metrics(), listen=listen), open_transport(topology, 1, Metrics())
        stack.callback(astray.close)
        stack.callback(found.close)
        give_up = monotonic() + ARRIVAL_SECONDS
        while not astray.not_reached_by():
            assert monotonic() < give_up
            for transport in (astray, found):
                transport.poll(monotonic())
                transport.receive(Tick(monotonic(), 0))
            sleep(0.01)
        assert (astray.not_reached_by(), found.not_reached_by()) == (["n2"], [])


@pytest.mark.parametrize(("cluster", "is_up"), [("gossip", True), ("other", False)])
def test_link_is_used_only_if_the_peer_is_in_the_same_cluster(cluster: str, is_up: bool) -> None:
    topology = loopback_topology(("n1", "n2"))
    other = Hello(
        version=PEER_PROTOCOL_VERSION,
        cluster=cluster,
        name="n2",
        node_id="2",
        incarnation=1,
        epoch=1,
        agreement="same",
        features=REQUIRED,
    )
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.bind(topology.members[1].peer)
    transport = open_transport(topology, 0, Metrics())
    tick, give_up = Tick(0.0, 0), monotonic() + ARRIVAL_SECONDS
    try:
        while not (tick.links or transport.refusals()):
            assert monotonic() < give_up
            if router.poll(10):
                router.send_multipart([router.recv_multipart()[0], encode_welcome(other)])
            transport.poll(monotonic())
            transport.receive(tick)
        assert (bool(tick.links), "'other'" in transport.refusals().get("n2", "")) == (is_up, not is_up)
    finally:
        transport.close()
        context.destroy(0)


def test_shed_and_invalid_requests_are_counted_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_REQUESTS", 10)
    monkeypatch.setattr("tests.live.transports.TICK_COST", 1)
    topology, metrics = loopback_topology(("n1",)), Metrics()
    transport = open_transport(topology, 0, metrics)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = context.socket(zmq.DEALER)
    dealer.connect(topology.members[0].client)
    codes: list[object] = []
    pings, sent = 0, 0
    give_up = monotonic() + ARRIVAL_SECONDS
    try:
        while "overloaded" not in codes or len(codes) + pings < sent:
            assert monotonic() < give_up
            for number in range(100 if "overloaded" not in codes else 0):
                dealer.send(dumps({"id": number, "op": "ping"} if number else {"id": 0}))
                sent += 1
            tick = Tick(0.0, 0)
            transport.receive(tick)
            pings += len(tick.node_requests)
            while dealer.poll(1):
                error = decode_map(dealer.recv())["error"]
                codes.append(cast("Mapping[str, object]", error)["code"])
    finally:
        context.destroy(0)
        transport.close()
    assert codes.count("overloaded") == metrics.shed_total
    assert codes.count("bad_request") == metrics.bad_requests_total > 0


_MANY = """
import resource, sys
from kvbus.core.metrics import Metrics
from kvbus.core.topology import Member, Topology
from tests.live.ports import free_base_port
from tests.live.transports import open_transport

resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), int(sys.argv[1])))
base = free_base_port(1)
places = {place: f"tcp://127.0.0.1:{base + port}" for port, place in enumerate(("client", "peer", "gossip"))}
members = [Member(name=f"n{number}", **places) for number in range(200)]
open_transport(Topology.first(members=members, partitions=256, replicas=3), 0, Metrics()).close()
"""


def test_node_opens_sockets_for_200_members_or_reports_the_file_limit() -> None:
    ended = [run_program(sys.executable, "-c", _MANY, files, cwd=CHECKOUT) for files in ("4096", "512")]
    assert ended[0].returncode == 0, ended[0].stderr
    assert "may not open enough files for links to 199 members; allow more (ulimit -n" in ended[1].stderr


def test_a_request_whose_notification_a_reply_has_consumed_is_reported_as_pending() -> None:
    topology = loopback_topology(("n1",))
    transport = open_transport(topology, 0, Metrics())
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = context.socket(zmq.DEALER)
    dealer.connect(topology.members[0].client)
    client_descriptor = transport.data_descriptors()[0]
    tick, give_up = Tick(0.0, 0), monotonic() + ARRIVAL_SECONDS
    try:
        dealer.send(dumps({"id": 1, "op": "ping"}))
        while not tick.node_requests or transport.has_pending_input:
            assert monotonic() < give_up
            transport.receive(tick)
        dealer.send(dumps({"id": 2, "op": "ping"}))
        assert select([client_descriptor], [], [], ARRIVAL_SECONDS)[0]
        first = tick.node_requests[0].call
        first.fields = {}
        transport.send_replies([first])
        assert not select([client_descriptor], [], [], 0)[0]
        assert transport.has_pending_input
    finally:
        context.destroy(0)
        transport.close()
