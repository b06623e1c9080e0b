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
from kvbus.wire.raft_frames import pack_beat_answers, pack_beats, pack_message
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.snapshots import send_if_durable


class Outbox:
    """Sends each message once the state that it reports is durable. ``waiters`` holds the frames that wait."""

    def __init__(self, engine: Engine, topology: Topology) -> None:
        self._engine, self._topology = engine, topology
        self.waiters = CommitWaiters(engine)

    def send(self, messages: Sequence[Outgoing], out: Effects) -> None:
        """Send the messages of one step."""
        beats: dict[NodeIndex, list[tuple[int, Heartbeat]]] = {}
        answers: dict[tuple[NodeIndex, Lsn], list[tuple[int, HeartbeatResponse]]] = {}
        durable, frame = self._engine.durable_lsn, b""
        packed: Message | None = None
        for group, peer, message, after in messages:
            if type(message) is Heartbeat:
                beats.setdefault(peer, []).append((group, message))
            elif type(message) is HeartbeatResponse:
                answers.setdefault((peer, max(after, durable)), []).append((group, message))
            else:
                # All up-to-date followers receive the same message, so it is encoded only once.
                if message is not packed:
                    packed, frame = message, self._head(frames.RAFT, group) + pack_message(message)
                self._send(peer, frame, after, durable, out)
        for peer, sent in beats.items():
            out.send_peer(peer, self._head(frames.BEATS, 0) + pack_beats(sent))
        for (peer, after), responses in answers.items():
            self._send(peer, self._head(frames.BEAT_ANSWERS, 0) + pack_beat_answers(responses), after, durable, out)

    def _send(self, peer: NodeIndex, frame: bytes, after: Lsn, durable: Lsn, out: Effects) -> None:
        if after <= durable:
            out.send_peer(peer, frame)
        else:
            self.waiters.when_durable(after, partial(send_if_durable, peer, frame))

    def _head(self, kind: int, group: int) -> bytes:
        return pack_head(kind, space=group, batch=0, epoch=self._topology.epoch, flags=frames.KNOWS_READ_INDEX)
