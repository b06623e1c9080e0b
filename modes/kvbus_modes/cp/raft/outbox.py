"""Encodes and sends Raft messages. The heartbeats of all groups to one peer share a frame."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kvbus.consensus.messages import Heartbeat, HeartbeatResponse, Message, Outgoing
from kvbus.core.commit_waiters import CommitWaiters
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import Lsn, NodeIndex
from kvbus.ports.engine import Engine
from kvbus.wire.peer_frames import pack_head
from kvbus.wire.raft_frames import pack_heartbeat_responses, pack_heartbeats, pack_message
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.snapshots import send_if_durable


class Outbox:
    """Sends each message once the state that it reports is durable. ``waiters`` holds the frames that wait."""

    def __init__(self, engine: Engine, topology: Topology) -> None:
        self._engine, self._topology = engine, topology
        self.waiters = CommitWaiters(engine)

    def send(self, messages: Sequence[Outgoing], out: Effects) -> None:
        """Send the messages of one step."""
        heartbeats_by_peer: dict[NodeIndex, list[tuple[int, Heartbeat]]] = {}
        responses_by_peer: dict[tuple[NodeIndex, Lsn], list[tuple[int, HeartbeatResponse]]] = {}
        durable_lsn, frame = self._engine.durable_lsn, b""
        packed: Message | None = None
        for group_id, peer, message, after_lsn in messages:
            if type(message) is Heartbeat:
                heartbeats_by_peer.setdefault(peer, []).append((group_id, message))
            elif type(message) is HeartbeatResponse:
                responses_by_peer.setdefault((peer, max(after_lsn, durable_lsn)), []).append((group_id, message))
            else:
                # All up-to-date followers receive the same message, so it is encoded only once.
                if message is not packed:
                    packed, frame = message, self._head(frames.RAFT, group_id) + pack_message(message)
                self._send(peer, frame, after_lsn, durable_lsn, out)
        for peer, heartbeats in heartbeats_by_peer.items():
            out.send_peer(peer, self._head(frames.HEARTBEATS, 0) + pack_heartbeats(heartbeats))
        for (peer, after_lsn), responses in responses_by_peer.items():
            self._send(
                peer,
                self._head(frames.HEARTBEAT_ANSWERS, 0) + pack_heartbeat_responses(responses),
                after_lsn,
                durable_lsn,
                out,
            )

    def _send(self, peer: NodeIndex, frame: bytes, after_lsn: Lsn, durable_lsn: Lsn, out: Effects) -> None:
        if after_lsn <= durable_lsn:
            out.send_peer(peer, frame)
        else:
            self.waiters.when_durable(after_lsn, partial(send_if_durable, peer, frame))

    def _head(self, kind: int, group_id: int) -> bytes:
        return pack_head(kind, space=group_id, batch=0, epoch=self._topology.epoch, flags=frames.SUPPORTS_READ_INDEX)
