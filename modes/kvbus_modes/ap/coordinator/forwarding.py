"""Forwarding of writes to another coordinator, when this node's replica of the key is missing or corrupt.

Each batch is encoded as one client request, which its receiver does not forward again. A batch that has been sent may
have been applied. Any failure in transit is therefore reported as ``timeout``. If the coordinator refuses a write for a
reason of its own, such as a full disk, nothing was written, and one other replica gets the write.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, cast

from kvbus.core.diagnostics.slow_log import SLOW_SECONDS
from kvbus.core.operations import options_for
from kvbus.core.quorum import ReplicaSet
from kvbus.core.request import ClientOrigin, Receipt, RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import BatchId, Epoch, NodeIndex
from kvbus.errors import Corrupt, NoQuorum, PeerProtocolError, ReadOnly, RequestTimeout, error_from_map
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import CborError, decode_map, dumps
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap.coordinator.dependencies import BatchEnv
from kvbus_modes.ap.coordinator.replies import TOKEN_FIELD
from kvbus_modes.ap.deadline_timer import TIMER_RESOLUTION_SECONDS, round_up_to
from kvbus_modes.ap.frames import FORWARD, HAS_SUBSTITUTE

_COORDINATOR_FAULTS = (ReadOnly.code, Corrupt.code, NoQuorum.code)
"""The definite errors that may concern only the chosen coordinator."""
_OPTIONS = options_for("mput")
_HEAD_BYTES = 512
_ITEM_OVERHEAD_BYTES = 5
_STEP_SHARE = 0.02
_DEADLINE_SHARE = 0.95
"""The fraction of the client's deadline for which this node waits for the coordinator.

The coordinator uses a smaller fraction, so that its timeout reply arrives in time to be relayed.
"""


@dataclass(slots=True)
class ForwardedBatch:
    """Operations that ``peer`` coordinates on behalf of this node. ``substitute`` gets those that it refuses."""

    peer: NodeIndex
    columns: RequestColumns
    started: float
    deadline: float
    space: int
    epoch: Epoch
    substitute: NodeIndex | None


class Forwarder:
    """The forwarded batches that are in flight."""

    def __init__(self, env: BatchEnv, topology: Topology) -> None:
        self._links, self._deadline_timer, self._replies = env.links, env.deadline_timer, env.replies
        self._new_batch_id = env.new_batch_id
        self._topology = topology
        self.in_flight: Final[dict[BatchId, ForwardedBatch]] = {}
        self._rotation = 0

    def start(
        self, replicas: ReplicaSet, space: int, parts: Sequence[RequestColumns], now: float, out: Effects
    ) -> None:
        """Send ``parts`` to one reachable replica, in order. ``space`` is the number of their keyspace."""
        candidates = self._next_candidates(replicas, now)
        # A write that is sent again must not overtake a later write of its key in another part.
        keys = [key for part in parts for key in dict.fromkeys(part.keys)] if len(parts) > 1 else ()
        substitute = candidates[-2] if len(candidates) > 1 and len(set(keys)) == len(keys) else None
        for columns in parts:
            if not candidates:
                error = NoQuorum("no replica of the key can be reached", details={"required": 1, "alive": 0})
                self._replies.fail(columns, error, out)
                continue
            seconds = columns.options.deadline_ms * (_DEADLINE_SHARE / 1000)
            deadline = round_up_to(now + seconds, min(seconds * _STEP_SHARE, TIMER_RESOLUTION_SECONDS))
            batch = ForwardedBatch(candidates[-1], columns, now, deadline, space, self._topology.epoch, substitute)
            self._send(batch, now, out)

    def _next_candidates(self, replicas: ReplicaSet, now: float) -> list[NodeIndex]:
        """Return the reachable replicas, with the one whose turn it is last.

        A write cannot be hedged, so it times out if its coordinator fails again. If the replicas are on probation, the
        one that has failed last therefore misses its turn. It is chosen only if no other is as near and as healthy.
        """
        candidates: list[NodeIndex] = []
        for _ in replicas.nodes:
            self._rotation += 1
            candidates = self._links.candidates(replicas, self._rotation, now)
            if not candidates or candidates[-1] != self._links.failed_last(candidates):
                break
        return candidates

    def _send(self, batch: ForwardedBatch, now: float, out: Effects) -> None:
        batch_id = self._new_batch_id()
        self.in_flight[batch_id] = batch
        self._deadline_timer.wake_by(batch.deadline)
        has_substitute = batch.substitute is not None and not self._links.rank(batch.substitute, now)
        flags = HAS_SUBSTITUTE if has_substitute else 0
        head = pack_head(FORWARD, space=batch.space, batch=batch_id, epoch=batch.epoch, flags=flags)
        out.send_peer(batch.peer, head + _request_body(batch.columns))
        self._links.expect_response(batch.peer, now)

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
            if not self._send_refused(batch, dict.fromkeys(range(len(columns.keys)), error_map), now, out):
                self._replies.fail(columns, error_from_map(error_map), out)
            return
        errors = cast("list[tuple[int, dict[str, object]]]", reply["errors"])
        if errors and (resent := self._send_refused(batch, dict(errors), now, out)):
            kept = [index for index in range(len(columns.keys)) if index not in resent]
            tokens, by_index = cast("list[bytes | None]", reply[TOKEN_FIELD + "s"]), dict(errors)
            reply[TOKEN_FIELD + "s"] = [tokens[index] for index in kept]
            reply["errors"] = [(new, by_index[index]) for new, index in enumerate(kept) if index in by_index]
            columns = columns.select(kept)
        self._replies.relay(columns, reply, out)

    def _send_refused(
        self, batch: ForwardedBatch, errors: Mapping[int, Mapping[str, object]], now: float, out: Effects
    ) -> set[int]:
        """Send the writes that another coordinator may accept to the substitute, and return their indexes."""
        peer, keys = batch.substitute, batch.columns.keys
        if peer is None or batch.epoch != self._topology.epoch or not self._links.responsive(now) >> peer & 1:
            return set()
        # The writes of a key keep their order only if all of them are sent again.
        done = {key for index, key in enumerate(keys) if errors.get(index, {}).get("code") not in _COORDINATOR_FAULTS}
        if refused := [index for index, key in enumerate(keys) if key not in done]:
            self._send(replace(batch, peer=peer, columns=batch.columns.select(refused), substitute=None), now, out)
        return set(refused)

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
    """Split a batch of operations into requests that stay within the limits on size and key count.

    The operations of one client on one key share a request if they fit into one. Their coordinator could otherwise
    reorder typed writes, because each request makes its own read.
    """
    sizes = [
        sum(len(text) + _ITEM_OVERHEAD_BYTES for text in fields if text)
        for fields in zip(columns.keys, columns.values, columns.contexts, strict=True)
    ]
    capacity = limits.request_bytes - _HEAD_BYTES
    if sizes and len(sizes) <= limits.batch_keys and sum(sizes) <= capacity:
        yield columns.select(range(len(sizes)))
        return
    runs: dict[tuple[bytes, bytes], list[int]] = {}
    for index, (key, call) in enumerate(zip(columns.keys, columns.calls, strict=True)):
        runs.setdefault((key, cast("ClientOrigin", call.origin).routing_id), []).append(index)
    chosen, free_bytes = list[int](), capacity
    for run in runs.values():
        is_small = len(run) <= limits.batch_keys and sum(sizes[index] for index in run) <= capacity
        for unit in [run] if is_small else [[index] for index in run]:
            size = sum(sizes[index] for index in unit)
            if chosen and (size > free_bytes or len(chosen) + len(unit) > limits.batch_keys):
                yield columns.select(chosen)
                chosen, free_bytes = [], capacity
            chosen += unit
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


def _request_body(columns: RequestColumns) -> bytes:
    """Encode the operations as an ``mput``, in which a null value is a delete."""
    fields: dict[str, object] = {
        "id": 0,
        "op": "mput",
        "ks": columns.keyspace,
        "keys": columns.keys,
        "values": columns.values,
        "ctxs": columns.contexts,
    }
    for name in _OPTIONS:
        value = getattr(columns.options, name)
        if value:
            fields[name] = value
    return dumps(fields)
