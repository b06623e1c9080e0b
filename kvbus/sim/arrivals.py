"""The input buffer of a simulated process.

It collects events and passes them as one ``Tick`` to the next step of the node's state machine.
"""

from kvbus.core.request import Call, ClientOrigin
from kvbus.core.tick import Tick
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.node.flow_control.request_queue import RequestQueue


class Arrivals:
    """The input for the node's next tick.

    Buffered ``gossip`` does not trigger a tick by itself. ``is_rebuilding`` is True if a peer has reported that this
    node's data must be rebuilt. ``has_left`` is True once a peer has reported that this node has left the cluster, and
    is never reset. ``received_requests`` counts the client requests that ticks have read from the socket.
    """

    def __init__(self, queue: RequestQueue) -> None:
        self._queue = queue
        self._socket: list[tuple[ClientOrigin, bytes]] = []
        self.received_requests = 0
        self._has_requests = self.is_rebuilding = self.has_left = False
        self._reset()

    def _reset(self) -> None:
        self.links: list[tuple[NodeIndex, bool]] = []
        self.frames: list[tuple[NodeIndex, bytes]] = []
        self.peer_epochs: list[tuple[NodeIndex, int]] = []
        self.inbound_peers: list[NodeIndex] = []
        self.fencing_reasons: list[str] = []
        self.foreign_peers: NodeMask = 0
        self.foreign_claim = ""
        self.diverged_peers: NodeMask = 0
        self.offered_document = b""
        self.jobs: list[str] = []
        self.gossip: list[bytes] = []

    def __bool__(self) -> bool:
        return bool(
            self.links
            or self.inbound_peers
            or self.fencing_reasons
            or self.foreign_peers
            or self.foreign_claim
            or self.diverged_peers
            or self.offered_document
            or self.frames
            or self._has_requests
            or self.jobs
        )

    def receive_requests(self, routing_id: bytes, bodies: list[bytes]) -> None:
        """Buffer a batch of requests from one client."""
        self._socket += [(ClientOrigin(routing_id, False), body) for body in bodies]
        self._has_requests = True

    def poll_queue(self) -> None:
        """Count the queued requests as input again, because they may now be started or refused."""
        self._has_requests |= self._queue.count > 0

    def drain_into(self, tick: Tick) -> list[Call]:
        """Move the buffered input and one tick's requests into ``tick``, and return the rejected requests."""
        tick.frames, tick.links, tick.jobs, tick.gossip = self.frames, self.links, self.jobs, self.gossip
        tick.peer_epochs, tick.inbound_peers = self.peer_epochs, self.inbound_peers
        tick.fencing_reasons, tick.offered_document = self.fencing_reasons, self.offered_document
        tick.foreign_peers, tick.diverged_peers = self.foreign_peers, self.diverged_peers
        tick.is_rebuilding, tick.has_left, tick.foreign_claim = self.is_rebuilding, self.has_left, self.foreign_claim
        tick.is_routine = tick.is_routine and not tick.has_events()
        self.is_rebuilding = False
        self._reset()
        queue, parser, requests, self._socket = self._queue, self._queue.parser, self._socket, []
        self.received_requests += len(requests)
        queue.begin_tick(tick.now)
        for origin, body in requests:
            queue.add(origin, body, tick.now)
        self._has_requests = queue.count > 0 and queue.dispatch(tick.now)
        return parser.drain_into(tick)
