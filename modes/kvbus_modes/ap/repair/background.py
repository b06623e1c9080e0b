"""A cooperative scheduler for long-running tasks, which must not delay requests and may wait for peers.

A task is a generator. It yields None to end its time slice. If it yields a request, the scheduler sends the request
to the task's peer and resumes the task with the payload of the response. If a peer requested the task, the generator's
return value is sent to that peer as the response. The node's pacer sets the pauses between the time slices.
"""

from collections import deque
from collections.abc import Callable, Container, Generator
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, NamedTuple

from kvbus.core.flow_control.storage_budget import POLL_SECONDS
from kvbus.core.links import Links
from kvbus.core.pacing import SLICE_SECONDS, Pacer, WorkKind
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import BatchId, NodeIndex, NodeMask
from kvbus.errors import CorruptionError
from kvbus.wire.peer_frames import Head, pack_head
from kvbus_modes.ap.frames import WRITE
from kvbus_modes.ap.repair.anti_entropy_frames import (
    ANSWER,
    BUCKETS,
    CANNOT_READ,
    COLLECT,
    CORRUPT,
    IN_PROGRESS,
    PAGES,
    REQUESTS,
    URGENT,
)


class PeerRequest(NamedTuple):
    """A request that a task sends. It goes to ``peer``, or by default to the peer that the task was started with.

    If ``waits`` is false, the task continues in its next time slice and the response is discarded.
    """

    kind: int
    space: int
    payload: bytes
    peer: NodeIndex | None = None
    waits: bool = True
    flags: int = 0


type Work = Generator[PeerRequest | None, bytes, bytes]
NEXT_STEP = PeerRequest(-1, 0, b"", waits=False)
"""A task yields this instead of None while it polls for a condition that cannot change during the current step."""
POLL = PeerRequest(-1, 1, b"", waits=False)
"""A task yields this during a long wait, such as for the engine's worker. The wait does not count as work."""
COMMIT = PeerRequest(-1, 2, b"", waits=False)
"""A task yields this instead of None after it has changed local data."""
AWAIT_SYNC = PeerRequest(-1, 4, b"", waits=False)
"""A task yields this instead of ``NEXT_STEP`` while it waits for an fsync."""
_MAX_SYNC_SECONDS = 10.0
"""A task is cancelled after such a wait, because its keep-alives would make the peer wait for a stalled disk too."""


class PeerCannotServe(Exception):
    """The peer cannot read the requested data, or cannot store the records that it was sent."""


class PeerCorrupt(PeerCannotServe):
    """The peer's replica is corrupt, so asking it again does not help."""


_BULK_BYTES, _BULK_SLICES = 4096, {WRITE: 2, COLLECT: 1}
"""The time slices that a request of at least ``_BULK_BYTES`` counts as, because it also causes work for the peer."""
_SHORT_SLICES = 0.25
"""The estimated work of a task that finishes or sends a request before its time slice ends."""
_KEEPALIVE_SECONDS, _TIMEOUT_SECONDS = 1.0, 5.0
"""The interval between keep-alives to a peer that awaits a response, and the timeout for a silent peer."""


@dataclass(slots=True, eq=False)
class _Task:
    """A running task.

    ``awaited_peer`` is the peer that received the task's last request. ``last_activity_at`` is the time of that
    request, or of that peer's last keep-alive. ``keepalive_sent_at`` is the time at which this node last sent a keep-
    alive. The task is not resumed before ``paused_until``. ``is_fetching`` is true if it has requested pages.
    """

    name: str
    peer: NodeIndex
    work: Work
    kind: WorkKind
    request_id: int | None
    awaited_peer: NodeIndex = field(init=False)
    resume: Callable[[], PeerRequest | None] = field(init=False)
    last_activity_at: float = 0.0
    keepalive_sent_at: float = 0.0
    paused_until: float = 0.0
    is_fetching: bool = False
    sync_deadline: float = inf

    def __post_init__(self) -> None:
        self.awaited_peer, self.resume = self.peer, partial(next, self.work)


class BackgroundTasks:
    """Runs the background tasks of one node.

    Traffic to remote data centres is limited to ``remote_bytes_s`` bytes per second. The value 0 disables the limit.
    """

    def __init__(
        self,
        *,
        links: Links,
        topology: Topology,
        new_batch_id: Callable[[], BatchId],
        pacer: Pacer,
        remote_bytes_s: int = 0,
    ) -> None:
        self._links = links
        self._topology = topology
        self._new_batch_id = new_batch_id
        self.ready: Final[deque[_Task]] = deque()
        self._pacer = pacer
        self._next_slice_at = dict.fromkeys(WorkKind, 0.0)
        self._remote_bytes_s = remote_bytes_s
        # The time at which tasks whose peer is in a remote data centre may continue under the rate limit.
        self._next_remote_send_at = 0.0
        # A task sets this flag after it has changed local data, so that the step requests a commit.
        self.has_written = False
        # Log events that tasks have added. The step passes them to the node's log.
        self.traces: list[tuple[str, dict[str, object]]] = []
        # The tasks that are waiting for a response, by request ID.
        self.in_flight: Final[dict[BatchId, _Task]] = {}

    def start(
        self, name: str, peer: NodeIndex, work: Work, out: Effects, *, kind: WorkKind, request_id: int | None = None
    ) -> None:
        """Start ``work`` as a task with ``peer``. ``request_id`` identifies the peer's request for it, if any."""
        self.ready.append(_Task(name, peer, work, kind, request_id))
        out.wake(self._next_slice_at[kind])

    def fork(self, name: str, peer: NodeIndex, work: Work, kind: WorkKind) -> None:
        """Start ``work`` from within a running task, unless a task with this name is already waiting for its turn."""
        if all(task.name != name for task in self.ready):
            self.ready.append(_Task(name, peer, work, kind, None))

    def refusal(self, request: int) -> bytes:
        """Return the response that rejects a peer's request because the data cannot be compared now."""
        return pack_head(ANSWER, space=0, batch=request, epoch=self._topology.epoch, flags=CANNOT_READ)

    def peers(self, *names: str) -> set[NodeIndex]:
        """Return the peers of the running tasks that have one of these names."""
        return {task.peer for task in (*self.ready, *self.in_flight.values()) if task.name in names}

    def count(self, name: str) -> int:
        return sum(task.name == name for task in (*self.ready, *self.in_flight.values()))

    def on_response(self, peer: NodeIndex, head: Head, payload: bytes, now: float, out: Effects) -> None:
        """Handle a keep-alive or a response. A response resumes its task immediately, unless the task is throttled.

        After the acknowledgement of a WRITE, the task also waits until the pause between time slices is over, because
        the task may send more records. After pages, it waits for that pause and for the storage budget.
        """
        batch = BatchId(head.batch)
        task = self.in_flight.get(batch)
        if task is None or task.awaited_peer != peer:
            return
        if head.kind == ANSWER and head.flags & IN_PROGRESS:
            task.last_activity_at = now
            return
        del self.in_flight[batch]
        if head.kind == ANSWER and head.flags & CANNOT_READ:
            task.resume = partial(task.work.throw, PeerCorrupt() if head.flags & CORRUPT else PeerCannotServe())
        else:
            task.resume = partial(task.work.send, payload)
        if task.is_fetching:
            # A commit lets the storage budget follow the engine's backlog of loads.
            task.paused_until, out.commit = self._pacer.incoming.charge(len(payload), now), True
        is_paced = head.kind != ANSWER or task.is_fetching
        if now < self._throttled_until(task) or (is_paced and now < self._next_slice_at[task.kind]):
            self.ready.append(task)
        else:
            self._resume(task, now, out)

    def run_ready(self, now: float, out: Effects) -> None:
        """Run the ready tasks in turn, until the pacer demands a pause for each kind of work.

        A task waits until this node's link to the task's peer is up, because a response sent earlier would be lost.
        """
        reachable = self._links.reachable()
        polling: list[_Task] = []
        while task := self._next_due(reachable, polling, now):
            self.ready.remove(task)
            if self._resume(task, now, out):
                polling.append(task)
        for task in self.ready:
            if reachable >> task.peer & 1:
                due_at = until if now < (until := self._throttled_until(task)) else self._next_slice_at[task.kind]
                if task.request_id is not None:
                    self._send_keepalive(task, now, out)
                out.wake(min(due_at if due_at > now else now + SLICE_SECONDS, now + _KEEPALIVE_SECONDS))

    def _next_due(self, reachable: NodeMask, polling: Container[_Task], now: float) -> _Task | None:
        for task in self.ready:
            is_due = now >= self._next_slice_at[task.kind] and task not in polling
            if is_due and reachable >> task.peer & 1 and now >= self._throttled_until(task):
                return task
        return None

    def on_links_lost(self, peers: Container[NodeIndex]) -> None:
        """Cancel the tasks that involve ``peers``. The work is restarted when they reconnect."""
        remaining = [task for task in self.ready if task.peer not in peers]
        self.ready.clear()
        self.ready.extend(remaining)
        for batch, task in list(self.in_flight.items()):
            if task.peer in peers or task.awaited_peer in peers:
                del self.in_flight[batch]

    def cancel(self, name: str) -> None:
        for task in [each for each in self.ready if each.name == name]:
            self.ready.remove(task)
        for batch in [batch for batch, task in self.in_flight.items() if task.name == name]:
            del self.in_flight[batch]

    def cancel_timed_out(self, now: float, out: Effects) -> set[NodeIndex]:
        """Cancel the tasks whose request has timed out, and return the peers that did not respond.

        Such a peer has lost the request or does not support it.
        """
        timed_out = {batch: task for batch, task in self.in_flight.items() if now >= self._deadline(task)}
        for batch in timed_out:
            del self.in_flight[batch]
        if self.in_flight:
            out.wake(min(map(self._deadline, self.in_flight.values())))
        return {task.awaited_peer for task in timed_out.values()}

    def _deadline(self, task: _Task) -> float:
        return task.last_activity_at + _TIMEOUT_SECONDS + self._links.delays.get(task.awaited_peer, 0.0)

    def _throttled_until(self, task: _Task) -> float:
        if self._next_remote_send_at and (self._is_remote(task.peer) or self._is_remote(task.awaited_peer)):
            return max(task.paused_until, self._next_remote_send_at)
        return task.paused_until

    def _is_remote(self, peer: NodeIndex) -> bool:
        return self._topology.members[peer].dc != self._links.dc

    def _send_keepalive(self, task: _Task, now: float, out: Effects) -> None:
        if task.request_id is not None and now - task.keepalive_sent_at >= _KEEPALIVE_SECONDS:
            task.keepalive_sent_at = now
            self._send(task, ANSWER, 0, BatchId(task.request_id), b"", now, out, IN_PROGRESS)

    def _resume(self, task: _Task, now: float, out: Effects) -> bool:
        """Run a task until it yields, and return whether it waits for the next step."""
        self._send_keepalive(task, now, out)
        resume, task.resume = task.resume, partial(next, task.work)
        try:
            request = resume()
            task.sync_deadline = min(task.sync_deadline, now + _MAX_SYNC_SECONDS) if request is AWAIT_SYNC else inf
            if now >= task.sync_deadline:
                raise PeerCannotServe("this node's disk does not finish its writes")
        except StopIteration as end:
            self._pacer.record_work(task.kind, _SHORT_SLICES)
            if task.request_id is not None:
                self._send(task, ANSWER, 0, BatchId(task.request_id), end.value, now, out)
            return False
        except (CorruptionError, PeerCannotServe) as error:
            out.trace("copy_not_compared", peer=task.peer, reason=str(error))
            if task.request_id is not None:
                flags = CANNOT_READ | CORRUPT * isinstance(error, CorruptionError)
                self._send(task, ANSWER, 0, BatchId(task.request_id), b"", now, out, flags)
            return False
        finally:
            out.commit, self.has_written = out.commit or self.has_written, False
            out.traces += self.traces
            self.traces.clear()
        if request is POLL:
            task.paused_until = now + POLL_SECONDS
            self.ready.append(task)
            return False
        if request is COMMIT:
            out.commit, request = True, None
        slices = _BULK_SLICES.get(request.kind, 0) if request is not None and len(request.payload) >= _BULK_BYTES else 0
        if request is None or not request.waits:
            self.ready.append(task)
            slices = slices or 1
        if slices:
            self._next_slice_at[task.kind] = self._pacer.charge(now, slices, task.kind)
        else:
            self._pacer.record_work(task.kind, _SHORT_SLICES)
        if request is None or request.kind == NEXT_STEP.kind:
            return request is not None
        task.awaited_peer = task.peer if request.peer is None else request.peer
        task.is_fetching = request.kind == BUCKETS and bool(request.flags & PAGES)
        batch = self._new_batch_id()
        if request.waits:
            task.last_activity_at = now
            self.in_flight[batch] = task
        self._send(task, request.kind, request.space, batch, request.payload, now, out, request.flags)
        return False

    def _send(
        self,
        task: _Task,
        kind: int,
        space: int,
        batch: BatchId,
        payload: bytes,
        now: float,
        out: Effects,
        flags: int = 0,
    ) -> None:
        if task.kind is not WorkKind.ANTI_ENTROPY and kind in REQUESTS:
            flags |= URGENT
        peer = task.peer if kind == ANSWER else task.awaited_peer
        if self._remote_bytes_s and self._is_remote(peer):
            self._next_remote_send_at = max(self._next_remote_send_at, now) + len(payload) / self._remote_bytes_s
        out.send_peer(
            peer, pack_head(kind, space=space, batch=batch, epoch=self._topology.epoch, flags=flags) + payload
        )


def redirect_to(peer: NodeIndex, step: Generator[PeerRequest | None, bytes]) -> Generator[PeerRequest | None, bytes]:
    """Run ``step`` and send its requests to ``peer`` instead of the task's own peer."""
    resume: Callable[[], PeerRequest | None] = partial(next, step)
    while True:
        try:
            request = resume()
        except StopIteration:
            return
        try:
            response = yield request if request is None else request._replace(peer=peer)
        except PeerCannotServe as error:
            resume = partial(step.throw, error)
        else:
            resume = partial(step.send, response)
