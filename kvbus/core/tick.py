"""One loop turn of a node: everything that arrived, and everything to be done about it."""

from __future__ import annotations

from collections.abc import Sequence

from kvbus.core.request import Call, NodeRequest, RequestColumns, ScanRequest
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import ClientError


class Tick:
    """What arrived since the last step.

    ``now`` is a monotonic time in seconds, ``wall_ms`` the wall clock in ms since 1970. ``links`` holds
    ``(peer, is_up)`` in order, ``fences`` why peers say that this process is not their member; ``frames`` holds each
    peer's frames in the order they were sent. ``persisted`` is the engine's durable log number, or None when no commit
    ended; ``append_failed`` says that a commit failed and that nothing after ``persisted`` will become durable.
    ``jobs`` names the periodic jobs that are due, ``repairs`` partitions whose copies are to be compared now, and
    ``gossip`` holds what was published to this node. ``is_filling`` says that a peer knows this node with another data
    directory: the present one lacks what that had; ``has_left``, that this node is no member any more.
    ``peer_epochs`` holds ``(peer, topology epoch)`` for each peer that has just accepted this node's hello, and
    ``reached_by`` holds the peers whose hello this node has just accepted.
    ``fell_silent``, which the node finds out, says that a peer may have done so since the last tick; ``is_stopping``,
    that the node stops as soon as nothing is pending; ``is_renewed``, that it has learnt a newer topology in this tick.
    ``disconnected`` names client connections that have closed; a name recurs if more of its ``node_requests`` follow.
    """

    __slots__ = (
        "append_failed",
        "disconnected",
        "fell_silent",
        "fences",
        "frames",
        "gossip",
        "has_left",
        "is_filling",
        "is_renewed",
        "is_stopping",
        "jobs",
        "links",
        "node_requests",
        "now",
        "peer_epochs",
        "persisted",
        "reached_by",
        "repairs",
        "requests",
        "scans",
        "wall_ms",
    )

    def __init__(self, now: float, wall_ms: int) -> None:
        self.now = now
        self.wall_ms = wall_ms
        self.links: list[tuple[NodeIndex, bool]] = []
        self.peer_epochs: list[tuple[NodeIndex, int]] = []
        self.reached_by: list[NodeIndex] = []
        self.fences: list[str] = []
        self.frames: list[tuple[NodeIndex, bytes]] = []
        self.requests: list[RequestColumns] = []
        self.scans: list[ScanRequest] = []
        self.node_requests: list[NodeRequest] = []
        self.jobs: list[str] = []
        self.gossip: list[bytes] = []
        self.repairs: list[int] = []
        self.disconnected: Sequence[bytes] = ()
        self.persisted: Lsn | None = None
        self.append_failed = self.fell_silent = self.is_filling = self.is_stopping = self.is_renewed = self.has_left = (
            False
        )

    def __bool__(self) -> bool:
        return bool(
            self.frames
            or self.requests
            or self.links
            or self.reached_by
            or self.fences
            or self.has_left
            or self.node_requests
            or self.scans
            or self.jobs
            or self.disconnected
            or self.persisted is not None
        )


class Effects:
    """What the world is asked to do, collected in one step and performed after it.

    ``peer_frames`` maps a peer to the frames of its one multipart message. ``fault_requests`` ask the world to break or
    fix links on purpose, and to answer. ``published`` is gossip: receivers' names and a frame for each. ``commit``
    asks for a group commit, whose end is told by ``Tick.persisted``. ``wake_at`` is the earliest time at which a step
    is wanted without any arrival. The node sets ``filled`` when all its modes have rebuilt the data directory;
    ``is_renewed`` says that there are other members than before to talk to, and ``new_jobs`` are to be begun from here
    on: by name, the seconds between two runs.
    """

    __slots__ = (
        "commit", "fault_requests", "filled", "is_renewed", "new_jobs", "peer_frames", "published", "replies", "traces",
        "wake_at",
    )  # fmt: skip

    def __init__(self) -> None:
        self.replies: list[Call] = []
        self.fault_requests: list[NodeRequest] = []
        self.peer_frames: dict[NodeIndex, list[bytes]] = {}
        self.published: list[tuple[bytes, bytes]] = []
        self.traces: list[tuple[str, dict[str, object]]] = []
        self.commit = self.filled = self.is_renewed = False
        self.new_jobs: dict[str, float] = {}
        self.wake_at: float | None = None

    def send_peer(self, peer: NodeIndex, frame: bytes) -> None:
        """Add ``frame`` to the peer's multipart message of this tick."""
        frames = self.peer_frames.get(peer)
        if frames is None:
            self.peer_frames[peer] = [frame]
        else:
            frames.append(frame)

    def reply(self, call: Call) -> None:
        """Answer ``call``; all its operations have an outcome."""
        self.replies.append(call)

    def fail(self, call: Call, error: ClientError) -> None:
        """Answer all of ``call`` with ``error``."""
        call.fail(error)
        self.replies.append(call)

    def trace(self, event: str, **fields: object) -> None:
        """Tell the log what happened; never keys or values."""
        self.traces.append((event, fields))

    def wake(self, at: float) -> None:
        """Ask for a step at ``at`` (monotonic seconds) at the latest."""
        if self.wake_at is None or at < self.wake_at:
            self.wake_at = at
