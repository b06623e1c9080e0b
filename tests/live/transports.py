"""Helpers that run a cluster's transports in one process, with real loopback sockets but no nodes."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from kvbus.core.flow_control.storage_budget import StorageBudget
from kvbus.core.metrics import Metrics
from kvbus.core.topology import Member, Topology
from kvbus.core.topology.features import REQUIRED
from kvbus.core.types import NodeIndex
from kvbus.identity.handshake import Handshake
from kvbus.node.flow_control.request_queue import TICK_COST, RequestQueue
from kvbus.ports.mode import Limits
from kvbus.runtime.transport.zmq_transport import Addresses, ClientSide, NetworkSettings, PeerSide, ZmqTransport
from kvbus.system.dns import Resolve, resolve
from kvbus.wire.client_requests import RequestParser
from kvbus.wire.hello import Hello
from kvbus.wire.peer_frames import PEER_PROTOCOL_VERSION
from tests.live.polling import wait_for
from tests.live.ports import free_base_port


def loopback_topology(names: Sequence[str]) -> Topology:
    """Return a topology whose members have free ports."""
    base = free_base_port(len(names))
    members = [
        Member(
            name=name,
            client=f"tcp://127.0.0.1:{base + 10 * number}",
            peer=f"tcp://127.0.0.1:{base + 10 * number + 1}",
            gossip=f"tcp://127.0.0.1:{base + 10 * number + 2}",
        )
        for number, name in enumerate(names)
    ]
    return Topology.first(members=members, partitions=4, replicas=min(3, len(names)))


def open_transport(
    topology: Topology,
    me: int,
    metrics: Metrics,
    *,
    faults_enabled: bool = False,
    listen: Addresses | None = None,
    resolve: Resolve = resolve,
    keys: Path | None = None,
) -> ZmqTransport:
    """Open the transport of member ``me`` on its advertised addresses, or on ``listen`` if given."""
    member = topology.members[me]
    hello = Hello(
        version=PEER_PROTOCOL_VERSION,
        cluster="gossip",
        name=member.name,
        node_id=f"{me:032x}",
        incarnation=1,
        epoch=1,
        agreement="same",
        features=REQUIRED,
    )
    listen = listen or Addresses(client=member.client, peer=member.peer, gossip=member.gossip)
    handshake = Handshake(hello, topology.index, {}, joined=True)
    return ZmqTransport(
        NetworkSettings(listen=listen, keys=keys, faults_enabled=faults_enabled, resolve=resolve),
        ClientSide(
            request_queue=RequestQueue(RequestParser({}, Limits()), StorageBudget(), metrics, TICK_COST),
            request_bytes=1 << 20,
            reply_bytes=1 << 20,
        ),
        PeerSide(
            me=NodeIndex(me),
            topology=topology,
            handshake=handshake,
            remember_peers=lambda: None,
            mark_faulty_peers=lambda peers: None,
        ),
        metrics=metrics,
        log=lambda event, fields: None,
    )


def turn_until(ends: Mapping[str, Any], condition: Callable[[], bool], seconds: float) -> None:
    """Call ``turn`` on each manually driven transport until ``condition`` holds. A failure shows their links."""

    def holds_or_turn() -> bool:
        if condition():
            return True
        for end in ends.values():
            end.turn()
        return False

    wait_for(holds_or_turn, lambda: {name: end.up for name, end in ends.items()}, seconds=seconds)
