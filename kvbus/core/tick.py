"""The input (``Tick``) and the output (``Effects``) of one iteration of a node's event loop."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any, NoReturn

from kvbus.core.request import Call, NodeRequest, RequestColumns, ScanRequest
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import ClientError

STOP_JOB = "stop"
"""The job that the modes receive in the first tick after ``Node.stopping`` is set.

From then on, modes include their unfinished handoffs in ``pending()``, so that the shutdown waits for them.
"""
REPAIR_NOW = "repair now"
"""The job that ``admin.repair`` passes to the modes."""


def _alias(name: str) -> property:
    """Return a property that keeps the earlier name of the attribute ``name`` working for plug-ins."""
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))


class _NoEvents(list[Any]):
    """The empty list that all sparse ticks share. It cannot be modified, and ``+=`` returns a new list."""

    def _refuse(self, *_: object) -> NoReturn:
        raise TypeError("this attribute of a SparseTick has not been set; assign a list to it")

    def _new_list(self, items: Iterable[Any]) -> list[Any]:
        return list(items)

    append = extend = insert = __setitem__ = _refuse
    __iadd__: Any = _new_list


_NO_EVENTS: list[Any] = _NoEvents()


class Tick:
    """The input that has arrived since the previous step.

    The runtime or the simulator fills in a tick, which is read-only from then on. The node sets ``fell_silent``,
    ``is_stopping``, ``topology_changed``, ``repairs`` and the cluster time on a copy, which it passes to the modes.

    Most ticks have only the time, ``frames``, ``requests`` and ``persisted``. All other attributes are *events*.

    Attributes:
        events: The events that have been set, by name. If it is empty, a step does not need to check any of them.
        now: The monotonic time in seconds.
        wall_ms: The wall-clock time in milliseconds since the Unix epoch.
        links: The link events as ``(peer, is_up)``, in order.
        peer_epochs: ``(peer, topology epoch)`` for each peer that has just accepted this node's handshake.
        inbound_peers: The peers whose handshake this node has just accepted.
        fencing_reasons: The reasons that peers gave for rejecting this process as a member.
        offered_document: An encoded topology document from a node that this node does not know as a member, or empty.
        frames: The frames from peers. Each peer's frames are in the order they were sent.
        jobs: The names of the periodic jobs that are due.
        gossip: The gossip frames that were published to this node.
        repairs: The partitions whose replicas should be compared now.
        disconnected: The client connections that have closed. A connection is listed again if more of its
            ``node_requests`` arrive later.
        persisted: The engine's durable LSN, or None if no commit has finished.
        append_failed: True if a commit failed. No batch after ``persisted`` will become durable.
        fell_silent: True if a peer may have stopped responding since the previous tick.
        is_rebuilding: True if a peer has reported that this node's data directory was replaced. The node must then
            rebuild its data from the other replicas.
        is_stopping: True if the node will stop as soon as no work is pending.
        topology_changed: True if the node has adopted a newer topology in this tick.
        has_left: True if this node is no longer a member.
    """

    # The events are stored in ``__dict__``, so ``events`` cannot miss one.
    __slots__ = ("__dict__", "frames", "now", "persisted", "requests", "wall_ms")

    events = property(vars)
    links: list[tuple[NodeIndex, bool]] = _NO_EVENTS
    peer_epochs: list[tuple[NodeIndex, int]] = _NO_EVENTS
    inbound_peers: list[NodeIndex] = _NO_EVENTS
    fencing_reasons: list[str] = _NO_EVENTS
    offered_document = b""
    scans: list[ScanRequest] = _NO_EVENTS
    node_requests: list[NodeRequest] = _NO_EVENTS
    jobs: list[str] = _NO_EVENTS
    gossip: list[bytes] = _NO_EVENTS
    repairs: list[int] = _NO_EVENTS
    disconnected: Sequence[bytes] = ()
    append_failed = fell_silent = is_rebuilding = is_stopping = topology_changed = has_left = False

    is_filling, is_renewed = _alias("is_rebuilding"), _alias("topology_changed")
    fences, offer, reached_by = _alias("fencing_reasons"), _alias("offered_document"), _alias("inbound_peers")

    def __init__(self, now: float, wall_ms: int) -> None:
        self.now = now
        self.wall_ms = wall_ms
        self.frames: list[tuple[NodeIndex, bytes]] = []
        self.requests: list[RequestColumns] = []
        self.persisted: Lsn | None = None
        self.links, self.peer_epochs, self.inbound_peers, self.fencing_reasons = [], [], [], []
        self.scans, self.node_requests, self.jobs, self.gossip, self.repairs = [], [], [], [], []

    def replace(self, **changes: object) -> Tick:
        """Return a shallow copy in which the given attributes have new values."""
        copy = SparseTick(self.now, self.wall_ms)
        copy.frames, copy.requests, copy.persisted = self.frames, self.requests, self.persisted
        copy.events.update(self.events)
        for name, value in changes.items():
            setattr(copy, name, value)
        return copy

    def __bool__(self) -> bool:
        if self.frames or self.requests or self.persisted is not None:
            return True
        if not self.events:
            return False
        return bool(
            self.links
            or self.inbound_peers
            or self.fencing_reasons
            or self.offered_document
            or self.has_left
            or self.node_requests
            or self.scans
            or self.jobs
            or self.disconnected
        )


class SparseTick(Tick):
    """A tick that starts without ``events``, which makes it cheap to create and to step.

    Assign an event only if it has occurred, because even an empty one makes the step check them all. A list of events
    must be assigned, not appended to.
    """

    __slots__ = ()

    def __init__(self, now: float, wall_ms: int) -> None:
        self.now = now
        self.wall_ms = wall_ms
        self.frames = []
        self.requests = []
        self.persisted = None


class Effects:
    """The actions that one step requests. The runtime or the simulator performs them after the step.

    Attributes:
        fault_requests: The requests to inject or heal link faults. The caller of the step also answers them.
        peer_frames: The frames for each peer, which are sent as one multipart message.
        published: The gossip to publish, as pairs of a receiver's name and a frame.
        commit: True to request a group commit. ``Tick.persisted`` reports its completion.
        rebuild_finished: True if all modes have finished rebuilding the data directory.
        topology_changed: True if the topology has changed, so the set of peers may be different.
        new_jobs: The periodic jobs to start, as a mapping from name to interval in seconds.
        wake_at: The time at which the node needs a step even if no input arrives.
    """

    __slots__ = (
        "commit",
        "fault_requests",
        "new_jobs",
        "peer_frames",
        "published",
        "rebuild_finished",
        "replies",
        "topology_changed",
        "traces",
        "wake_at",
    )  # fmt: skip

    filled, is_renewed = _alias("rebuild_finished"), _alias("topology_changed")

    def __init__(self) -> None:
        self.replies: list[Call] = []
        self.fault_requests: list[NodeRequest] = []
        self.peer_frames: dict[NodeIndex, list[bytes]] = {}
        self.published: list[tuple[bytes, bytes]] = []
        self.traces: list[tuple[str, dict[str, object]]] = []
        self.commit = self.rebuild_finished = self.topology_changed = False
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
        """Queue the reply to ``call``. All its operations must have a result."""
        self.replies.append(call)

    def fail(self, call: Call, error: ClientError) -> None:
        """Queue a reply that fails the whole of ``call`` with ``error``."""
        call.fail(error)
        self.replies.append(call)

    def trace(self, event: str, **fields: object) -> None:
        """Log an event. The fields must never contain keys or values."""
        self.traces.append((event, fields))

    def wake(self, at: float) -> None:
        """Request a step no later than ``at``, in monotonic seconds."""
        if self.wake_at is None or at < self.wake_at:
            self.wake_at = at


def next_period(now: float, seconds: float) -> float:
    """Return the multiple of ``seconds`` that is between 0.5 and 1.5 periods after ``now``.

    Timers with the same period then fire together, so an idle node wakes up once for all of them.
    """
    return (round(now / seconds) + 1) * seconds
