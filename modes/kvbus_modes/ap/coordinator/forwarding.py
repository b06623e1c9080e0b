"""Forwarding of writes to another coordinator, when this node's replica of the key is missing or corrupt.

A write is forwarded at most once, and each batch is encoded as one client request. A batch that has been sent may have
been applied. Any failure in transit is therefore reported as ``timeout``, and the batch is never retried on another
node. The coordinator's definite errors, which mean that nothing was written, are relayed to the client.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from kvbus.core.diagnostics.slow_log import SLOW_SECONDS
from kvbus.core.links import Links
from kvbus.core.quorum import ReplicaSet
from kvbus.core.request import Receipt, RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import BatchId, NodeIndex
from kvbus.errors import NoQuorum, PeerProtocolError, RequestTimeout, error_from_map
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import CborError, decode_map, dumps
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap.coordinator.replies import TOKEN_FIELD, Replies
from kvbus_modes.ap.deadline_timer import TIMER_RESOLUTION_SECONDS, DeadlineTimer, round_up_to
from kvbus_modes.ap.frames import FORWARD

_HEAD_BYTES = 512
_ITEM_OVERHEAD_BYTES = 5
_STEP_SHARE = 0.02
_DEADLINE_SHARE = 0.95
"""The fraction of the client's deadline for which this node waits for the coordinator.

The coordinator uses a smaller fraction, so that its timeout reply arrives in time to be relayed.
"""


@dataclass(slots=True)
class ForwardedBatch:
    """Operations that ``peer`` coordinates on behalf of this node."""

    peer: NodeIndex
    columns: RequestColumns
    started: float
    deadline: float


class Forwarder:
    """The forwarded batches that are in flight."""

    def __init__(self, *, links: Links, replies: Replies, deadline_timer: DeadlineTimer, topology: Topology) -> None:
        self._links = links
        self._deadline_timer = deadline_timer
        self._replies = replies
        self._topology = topology
        self.in_flight: dict[BatchId, ForwardedBatch] = {}
        self._rotation = 0

    def coordinator(self, replicas: ReplicaSet, now: float) -> NodeIndex | None:
        """Choose a reachable replica as the coordinator. All parts of a batch are sent to that replica, in order."""
        self._rotation += 1
        candidates = self._links.candidates(replicas, self._rotation, now)
        return candidates[-1] if candidates else None

    def start(
        self, batch_id: BatchId, peer: NodeIndex | None, space: int, columns: RequestColumns, now: float, out: Effects
    ) -> None:
        """Send the operations to ``peer``, or fail them with ``no_quorum`` if ``peer`` is None.

        ``space`` is the number of their keyspace.
        """
        if peer is None:
            error = NoQuorum("no replica of the key can be reached", details={"required": 1, "alive": 0})
            self._replies.fail(columns, error, out)
            return
        seconds = columns.options.deadline_ms * (_DEADLINE_SHARE / 1000)
        deadline = round_up_to(now + seconds, min(seconds * _STEP_SHARE, TIMER_RESOLUTION_SECONDS))
        self.in_flight[batch_id] = ForwardedBatch(peer, columns, now, deadline)
        self._deadline_timer.wake_by(deadline)
        head = pack_head(FORWARD, space=space, batch=batch_id, epoch=self._topology.epoch)
        out.send_peer(peer, head + _request_body(batch_id, columns))
        self._links.sent(peer, now)

    def on_response(self, node: NodeIndex, batch_id: BatchId, body: bytes, now: float, out: Effects) -> None:
        """Relay the coordinator's reply.

        Raises:
            PeerProtocolError: The reply is malformed or does not match the batch.
        """
        batch = self.in_flight.get(batch_id)
        if batch is None or batch.peer != node:
            return
        try:
            reply = decode_map(body)
        except CborError as error:
            raise PeerProtocolError(f"FORWARD_ANSWER: {error}") from error
        columns = batch.columns
        if not _is_valid_reply(reply, len(columns.calls)):
            raise PeerProtocolError(f"FORWARD_ANSWER does not answer {len(columns.calls)} operations")
        del self.in_flight[batch_id]
        self._links.settled(node)
        if now - batch.started >= SLOW_SECONDS:
            columns.note_late(1 << node)
        if not reply.get("ok"):
            error_map = cast("dict[str, object]", reply["error"])
            self._replies.fail(columns, error_from_map(error_map), out)
            return
        self._replies.relay(columns, reply, out)

    def on_links_lost(self, nodes: Sequence[NodeIndex], out: Effects) -> None:
        """Fail the batches that were forwarded to ``nodes``."""
        for batch_id, batch in list(self.in_flight.items()):
            if batch.peer in nodes:
                self._time_out(batch_id, batch, "the coordinator's link was lost", out)

    def check_deadlines(self, now: float, out: Effects) -> None:
        """Fail the batches whose deadline has passed."""
        for batch_id, batch in list(self.in_flight.items()):
            if now >= batch.deadline:
                self._links.cancel_request(batch.peer)
                self._time_out(batch_id, batch, "the deadline passed", out)
            else:
                self._deadline_timer.wake_by(batch.deadline)

    def _time_out(self, batch_id: BatchId, batch: ForwardedBatch, cause: str, out: Effects) -> None:
        del self.in_flight[batch_id]
        batch.columns.note_late(1 << batch.peer)
        error = RequestTimeout(f"{cause}; the write may still be applied", details={"cause": cause})
        self._replies.fail(batch.columns, error, out)


def split_requests(columns: RequestColumns, limits: Limits) -> Iterator[RequestColumns]:
    """Split a batch of operations into requests that stay within the limits on size and key count."""
    chosen: list[int] = []
    free_bytes = limits.request_bytes - _HEAD_BYTES
    for index, fields in enumerate(zip(columns.keys, columns.values, columns.contexts, strict=True)):
        size = sum(len(text) + _ITEM_OVERHEAD_BYTES for text in fields if text)
        if chosen and (size > free_bytes or len(chosen) == limits.batch_keys):
            yield columns.select(chosen)
            chosen, free_bytes = [], limits.request_bytes - _HEAD_BYTES
        chosen.append(index)
        free_bytes -= size
    if chosen:
        yield columns.select(chosen)


def _is_valid_reply(reply: Mapping[str, object], count: int) -> bool:
    """Return whether a coordinator's reply has the structure that :meth:`Replies.relay` expects."""
    if reply.get("ok") is not True:
        return isinstance(reply.get("error"), dict)
    tokens, errors, receipt = reply.get(TOKEN_FIELD + "s"), reply.get("errors"), reply.get("receipt")
    if type(tokens) is not list or len(cast("list[object]", tokens)) != count or type(errors) is not list:
        return False
    if any(token is not None and type(token) is not bytes for token in cast("list[object]", tokens)):
        return False
    for error in cast("list[object]", errors):
        match error:
            case [int(index), dict()] if 0 <= index < count:
                continue
            case _:
                return False
    if reply.get("degraded") and type(reply.get("acks")) is not int:
        return False
    if receipt is None:
        return True
    if not isinstance(receipt, dict) or set(Receipt._fields) - {"term", "log_index"} != receipt.keys():
        return False
    return type(cast("dict[str, object]", receipt)["acks"]) is int


def _request_body(batch_id: BatchId, columns: RequestColumns) -> bytes:
    """Encode the operations as an ``mput``, in which a null value is a delete."""
    fields: dict[str, object] = {
        "id": 0,
        "op": "mput",
        "ks": columns.keyspace,
        "keys": columns.keys,
        "values": columns.values,
        "ctxs": columns.contexts,
    }
    for name in ("w", "pw", "cl", "ttl_ms", "expires_at_ms", "deadline_ms", "receipt"):
        value = getattr(columns.options, name)
        if value:
            fields[name] = value
    return dumps(fields)
