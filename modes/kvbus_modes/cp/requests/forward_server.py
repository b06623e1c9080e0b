"""Serves the requests that other nodes forward to this node, because they believe that it leads the group."""

from collections import deque
from collections.abc import Sequence
from functools import partial

from kvbus.core.ordering.duplicate_filter import ForwardDeduplicator
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus.errors import UnknownKeyspace
from kvbus.ports.mode import ModeContext
from kvbus.wire.peer_frames import Head, pack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.frames import NotLeader, OperationResult
from kvbus_modes.cp.replicas import Replicas
from kvbus_modes.cp.requests.dispatch import Dispatcher
from kvbus_modes.cp.requests.group_request import (
    GroupRequest,
    RestorePuts,
    read_forward,
    result_count,
)

_UNSENT_SECONDS = 2.0


class ForwardServer:
    """Executes each forwarded request once, and sends the response to the peer."""

    def __init__(self, context: ModeContext, replicas: Replicas, dispatcher: Dispatcher) -> None:
        self._context, self._replicas, self._dispatcher = context, replicas, dispatcher
        self._forward_deduplicator = ForwardDeduplicator(frames.BATCH_COUNTER_BITS)
        # Responses to peers whose link is down, each with the time at which it expires.
        self._unsent: deque[tuple[float, NodeIndex, bytes]] = deque()

    def serve(self, peer: NodeIndex, head: Head, payload: bytes, now: float, out: Effects) -> None:
        """Start a forwarded request, unless it is a duplicate.

        Raises:
            PeerProtocolError: The payload is malformed.
        """
        group_request, may_relay = read_forward(payload)
        if not self._forward_deduplicator.accept(peer, head.batch):
            return
        if group_request.group not in self._replicas.groups or (
            head.epoch != self._context.topology.epoch and self._needs_same_epoch(group_request, head)
        ):
            # The sender will soon learn the topology in which the replica has moved or the revisions were raised. This
            # node will soon learn the fence of a restore.
            self._respond(peer, head, NotLeader(None, False), 0, now, out)
            return
        respond = partial(self._respond, peer, head)
        if group_request.space in self._context.topology.dropped_spaces:
            error = UnknownKeyspace("the keyspace was dropped; retry only if its name has been added again")
            respond([error] * result_count(group_request), 0, now, out)
            return
        self._dispatcher.begin(group_request, respond, now, out, from_peer=True, may_forward=may_relay)

    def _needs_same_epoch(self, request: GroupRequest, head: Head) -> bool:
        """Return whether the sender does not know a loss of the group, or this node does not know a restore's fence."""
        topology = self._context.topology
        loss = topology.state.losses.groups.get(request.group)
        is_fence_unknown = isinstance(request, RestorePuts) and request.restore_id > topology.epoch
        return is_fence_unknown or (loss is not None and head.epoch < loss.epoch)

    def _respond(
        self,
        peer: NodeIndex,
        forward: Head,
        results: Sequence[OperationResult] | NotLeader,
        term: int,
        now: float,
        out: Effects,
    ) -> None:
        flags, payload = frames.pack_forward_response(results, term)
        epoch = self._context.topology.epoch
        frame = pack_head(frames.FORWARD_ANSWER, space=0, batch=forward.batch, epoch=epoch, flags=flags) + payload
        if self._context.links.reachable() >> peer & 1:
            out.send_peer(peer, frame)
            return
        # The request arrived over the peer's connection to this node. This node's connection to the peer may recover
        # slightly later, so keep the response until then.
        while self._unsent and self._unsent[0][0] < now:
            self._unsent.popleft()
        self._unsent.append((now + _UNSENT_SECONDS, peer, frame))

    def send_unsent(self, now: float, out: Effects) -> None:
        """Send the responses that were waiting for a link that is up again."""
        unsent, self._unsent = self._unsent, deque()
        for expires_at, peer, frame in unsent:
            if self._context.links.reachable() >> peer & 1:
                out.send_peer(peer, frame)
            elif now < expires_at:
                self._unsent.append((expires_at, peer, frame))
