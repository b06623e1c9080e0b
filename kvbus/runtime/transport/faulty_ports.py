"""The peer and gossip sockets with fault injection. They are used only if ``[faults] enabled`` is set.

A network partition is emulated while the real connections stay open. Once the partition has lasted for the heartbeat
timeout, this node reports the link as down and ignores the peer's frames. This node also sends the peer a refusal, so
that the peer marks the link as down even if the fault could not be configured on the peer. No hello (the first message
of the handshake) is sent or answered during the partition. The link therefore recovers through the normal handshake
once both nodes have cleared the partition.
"""

from collections.abc import Callable, Sequence
from time import monotonic

import zmq

from kvbus.core.faults.link_rules import FaultyDirection
from kvbus.core.tick import Tick
from kvbus.core.types import NodeIndex
from kvbus.identity.handshake import Handshake
from kvbus.runtime.transport.dialing import Dialer
from kvbus.runtime.transport.faults import LinkFaults
from kvbus.runtime.transport.gossip_port import GossipPort
from kvbus.runtime.transport.peer_port import PeerPort, PeerSocket
from kvbus.runtime.transport.sockets import Log, SocketSettings
from kvbus.wire.peer_frames import MAX_FRAMES, encode_refusal

_REASON = "the link is down because of an injected network partition; run kvbus heal to restore it"
# The interval between hellos after a network partition. The hello is repeated because the peer may clear its fault
# slightly later than this node does. The value matches ZeroMQ's reconnect interval.
_HELLO_RETRY_SECONDS = 0.1


class FaultyPeerPort(PeerPort):
    """A peer port that applies ``faults``. Without faults, it adds one flag check per message and per receive."""

    def __init__(
        self,
        faults: LinkFaults,
        context: zmq.Context[zmq.Socket[bytes]],
        router: zmq.Socket[bytes],
        settings: SocketSettings,
        *,
        names: Sequence[str],
        dialer: Callable[[zmq.Socket[bytes], str], Dialer],
        handshake: Handshake,
        log: Log,
        remember_peers: Callable[[], None],
    ) -> None:
        super().__init__(
            context,
            router,
            settings,
            names=names,
            dialer=dialer,
            handshake=handshake,
            log=log,
            remember_peers=remember_peers,
        )
        self._faults = faults
        self._heartbeat_timeout_seconds = settings.heartbeat_timeout_ms / 1000
        self._polled_at = 0.0
        self._delayed: list[tuple[NodeIndex, bytes]] = []
        # Peers whose link was taken down by a network partition. A peer stays in ``_awaiting_welcome`` until it accepts
        # this node's hello, and in ``_awaiting_hello`` until this node accepts the peer's hello.
        self._awaiting_welcome: dict[NodeIndex, None] = {}
        self._awaiting_hello: dict[NodeIndex, None] = {}
        faults.outgoing.deliver = self._send_parts
        faults.incoming.deliver = self._receive_delayed

    def release_delayed(self, tick: Tick) -> None:
        """Send the delayed outgoing frames that are due, and move the incoming ones into ``tick``."""
        if self._faults.is_active:
            self._faults.release(tick.now)
            tick.frames += self._delayed
            self._delayed = []

    def send(self, peer: NodeIndex, frames: Sequence[bytes]) -> bool:
        """Send the frames that the rules let through. Return False only if the link is down or its queue is full."""
        if self._faults.is_active and peer in self.sockets and self.sockets[peer].up:
            passing = self._faults.apply_rules(self._faults.outgoing, peer, frames, monotonic())
            return self._send_parts(peer, passing)
        # Name the base class explicitly. On this hot path, super() would cost more than the flag check.
        return PeerPort.send(self, peer, frames)

    def poll(self, now: float) -> bool:
        """Process connection events, handshakes and partitions. Return whether a link has changed."""
        self._polled_at = now
        for peer, since in self._faults.partitioned_since.items():
            if peer not in self.sockets:
                continue
            if now - since >= self._heartbeat_timeout_seconds and (
                self.sockets[peer].up or peer not in self._awaiting_welcome
            ):
                self._take_link_down(peer)
        for peer in list(self._awaiting_welcome):
            link = self.sockets.get(peer)
            if link is None or link.up:
                del self._awaiting_welcome[peer]
            elif link.connected and now - link.hello_at >= _HELLO_RETRY_SECONDS:
                self._send_hello(peer, link, now)
        return super().poll(now)

    def _take_link_down(self, peer: NodeIndex) -> None:
        self._awaiting_welcome[peer] = None
        self._awaiting_hello[peer] = None
        self._mark_down(peer, "injected network partition")
        for routing_id in [known_id for known_id, member in self._senders.items() if member == peer]:
            self._answer(routing_id, encode_refusal(_REASON))

    def receive(self, frames: list[tuple[NodeIndex, bytes]]) -> bool:
        """Append the received frames that the rules let through. Return whether more may be pending."""
        if not (self._faults.is_active or self._awaiting_hello):
            return PeerPort.receive(self, frames)
        arrived: list[tuple[NodeIndex, bytes]] = []
        has_more = super().receive(arrived)
        now = monotonic()
        for peer, frame in arrived:
            if peer not in self._awaiting_hello:
                frames += [(peer, each) for each in self._faults.apply_rules(self._faults.incoming, peer, [frame], now)]
        return has_more

    def _send_hello(self, peer: NodeIndex, link: PeerSocket, now: float) -> None:
        if peer in self._faults.partitioned_since:
            link.hello_at = now
        else:
            super()._send_hello(peer, link, now)

    def _admit(self, routing_id: bytes, sender: NodeIndex, needs_rebuild: bool) -> None:
        if sender in self._faults.partitioned_since:
            return
        self._awaiting_hello.pop(sender, None)
        self._drop_delayed_frames(sender, self._faults.incoming.directions)
        super()._admit(routing_id, sender, needs_rebuild)
        link = self.sockets[sender]
        if link.connected and not link.up and self._polled_at - link.hello_at >= _HELLO_RETRY_SECONDS:
            # The peer has cleared its fault. If the fault was never configured on this node, the peer's hello is the
            # only sign that the network partition is over.
            self._send_hello(sender, link, self._polled_at)

    def _mark_down(self, peer: NodeIndex, reason: str) -> None:
        self._drop_delayed_frames(peer, self._faults.outgoing.directions)
        super()._mark_down(peer, reason)

    def _drop_delayed_frames(self, peer: NodeIndex, directions: dict[NodeIndex, FaultyDirection]) -> None:
        direction = directions.get(peer)
        if direction is not None:
            direction.drop_held()

    def _send_parts(self, peer: NodeIndex, frames: list[bytes]) -> bool:
        parts = [frames[start : start + MAX_FRAMES] for start in range(0, len(frames), MAX_FRAMES)]
        return all(super(FaultyPeerPort, self).send(peer, part) for part in parts)

    def _receive_delayed(self, peer: NodeIndex, frames: list[bytes]) -> None:
        self._delayed += [(peer, frame) for frame in frames]


class FaultyGossipPort(GossipPort):
    """A gossip port that applies ``faults``.

    A published message does not identify its sender, so the only way to lose one publisher's messages is to disconnect
    from that publisher. On the receiving side, network partitions are therefore the only faults that apply.
    """

    def __init__(
        self,
        faults: LinkFaults,
        publisher: zmq.Socket[bytes],
        *,
        topic: bytes,
    ) -> None:
        super().__init__(publisher, topic=topic)
        self._faults = faults
        self._suspended: dict[NodeIndex, None] = {}
        faults.published.deliver = self._publish_delayed

    def publish(self, topic: bytes, frame: bytes) -> None:
        """Publish ``frame``, subject to the fault rules for the node that ``topic`` names."""
        peer = self._faults.peers.get(topic.decode()) if self._faults.is_active else None
        if peer is None:
            super().publish(topic, frame)
            return
        for each in self._faults.apply_rules(self._faults.published, peer, [frame], monotonic()):
            super().publish(topic, each)

    def receive(self, frames: list[bytes]) -> None:
        """Append the gossip that has arrived from publishers that are not partitioned from this node."""
        if self._faults.is_active or self._suspended:
            self._apply_partitions()
        super().receive(frames)

    def _apply_partitions(self) -> None:
        directions = self._faults.incoming.directions
        for peer, subscription in self.subscriptions.items():
            is_partitioned = peer in directions and directions[peer].is_cut
            if is_partitioned and peer not in self._suspended:
                self._suspended[peer] = None
                subscription.dialer.suspend()
            elif not is_partitioned and peer in self._suspended:
                del self._suspended[peer]
                subscription.dialer.resume()

    def _publish_delayed(self, peer: NodeIndex, frames: list[bytes]) -> None:
        topic = next(name for name, index in self._faults.peers.items() if index == peer)
        for frame in frames:
            super().publish(topic.encode(), frame)
