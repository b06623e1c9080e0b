"""A bounded fair queue, which decides when a node starts or refuses each client request. It reads no clock.

A node without a backlog starts each request at once. Otherwise the requests wait in flows
(:mod:`.flow`), which take turns. A flow's next request starts if the tick has room, if the keyspace's window has room
(:mod:`.window`), and, for a write, if the storage budget allows it.

Work is measured as *cost*. A request costs one unit for each key or for each 4 KiB, whichever is more.

All clients share one capacity limit. When the limit is reached, a client with few queued requests may still add more,
so that one flooding client cannot lock out the others. At twice the limit, all requests are rejected. Without that hard
limit, a client could queue any number of requests by opening new connections.
"""

from collections import deque
from collections.abc import Sequence
from math import inf

from kvbus.core.flow_control.storage_budget import POLL_SECONDS, StorageBudget
from kvbus.core.metrics import LIMITED_SECONDS, Limit, Metrics
from kvbus.core.request import Call, ClientOrigin
from kvbus.node.flow_control.flow import Flow, QueuedRequest
from kvbus.node.flow_control.window import Window
from kvbus.wire.cbor import dumps
from kvbus.wire.client_replies import Refusal
from kvbus.wire.client_requests import RequestParser
from kvbus.wire.request_fields import leading_id
from kvbus.wire.request_preview import keys_in, preview
from kvbus.wire.request_summary import summarize

MAX_REQUESTS = 16_384
MAX_BYTES = 64 << 20
RESERVED_REQUESTS = 8
RESERVED_BYTES = 1 << 20
_FLOOD_REQUESTS = 1024
TICK_COST = 256
"""The cost of the requests that start in one tick.

Small ticks let this node, its peers and the client work in parallel. Much smaller ticks would cause too many fsyncs.
"""
_UNIT_BYTES = 4096
_WINDOW_TICKS = 4
"""The smallest size of a window. A node with less work in flight has no backlog."""
_LIGHT_TICKS = 1 / 8
"""A flow is *light* if neither its work in flight nor its next request exceeds this. It does not use the window."""
_MIN_TURN_COST = 4
"""With one request in each turn, a light flow's queue would not drain while the other flows start whole batches."""
_SCAN_TICKS = 2
"""The cost of a scan. Its limit says little, because it may read every partition to find a few keys."""
_HANDLING_COST = 1 / 4
"""The cost of queueing or refusing a new request. It counts towards a tick, so that ticks stay short during a flood."""
_IDLE_SECONDS = 2.0
"""The time after which the node forgets idle flows and windows."""
_QUEUE_FULL = Refusal("too many requests are queued at this node; send fewer at a time, or set a longer deadline_ms")
_SUSTAINED = Refusal(
    "requests arrive faster than this node completes them; reduce the rate, or add capacity", sustained=True
)


class RequestQueue:
    """The entrance of a node for client requests.

    For each tick, the caller calls :meth:`begin_tick`, passes each new request to :meth:`add`, and calls
    :meth:`dispatch` if ``count`` is positive. It passes all replies to :meth:`finish`, after which queued requests may
    be able to start. It must also send and remove the ``refusals``.

    Args:
        parser: The parser that collects the requests of the next tick.
        budget: The node's storage budget.
        metrics: The node's metrics.
        tick_cost: The size of a tick, which also determines the size of the windows.

    Attributes:
        count: The number of queued requests.
        refusals: The encoded replies to refused requests.
        in_flight: The cost of the started requests that have no reply yet.
        wake_at: The time at which :meth:`dispatch` must be called again if ``count`` is positive.
        max_bytes: The capacity that all clients share.
    """

    def __init__(self, parser: RequestParser, budget: StorageBudget, metrics: Metrics, tick_cost: int) -> None:
        self.parser, self._budget, self._metrics = parser, budget, metrics
        self._limited = metrics.limited_requests
        self.refusals: list[tuple[ClientOrigin, bytes]] = []
        self._tick_cost, self._min_window = tick_cost, tick_cost * _WINDOW_TICKS
        self._light_cost, self._scan_cost = tick_cost * _LIGHT_TICKS, tick_cost * _SCAN_TICKS
        # Scans have their own flows, because one unavailable partition stalls them all.
        self._flows: dict[tuple[bytes, str, bool], Flow] = {}
        self._windows: dict[str, Window] = {}
        # Each flow that has queued requests appears exactly once.
        self._turns: deque[Flow] = deque()
        # The number and the bytes of the queued requests of each client that has any.
        self._usage: dict[bytes, tuple[int, int]] = {}
        # The calls in flight that came from a flow, whether each of them has used the window, and its start time.
        self._dispatched: dict[Call, tuple[Flow, bool, float]] = {}
        self.count = self._bytes = self.in_flight = 0
        self.max_bytes = MAX_BYTES
        # The cost that may still start in this tick, and whether new requests may start without being queued.
        self._room, self._is_open = 0.0, False
        # The cost that may still go ahead of the other flows in this tick. The limit keeps those flows from starving.
        self._priority_room = self._light_cost
        self.wake_at = self._sweep_at = -inf

    def begin_tick(self, now: float) -> None:
        self.parser.now, self._room = now, self._tick_cost
        if self.count and now > self.wake_at:
            for window in self._windows.values():
                window.busy_seconds += now - self.wake_at
        self._is_open = not (self.count or self.in_flight >= self._min_window or self._budget.bytes_per_second)

    def add(self, origin: ClientOrigin, body: bytes, now: float) -> bool:
        """Start, queue or refuse a new request. Return False if it was refused."""
        if not self._is_open:
            return self._push(origin, body, now)
        call, cost = self.parser.add(origin, body), len(body) // _UNIT_BYTES or 1
        if call is not None and call.all_keys:
            if call.packed:
                cost = max(cost, len(call.tokens))
            elif call.kind == "scan":
                cost = self._scan_cost
            call.cost = cost
            self.in_flight += cost
        self._room -= cost
        self._is_open = self._room > 0
        return True

    def free_bytes(self) -> int:
        """Return the bytes that the queue can still take from any client."""
        return max(0, self.max_bytes - self._bytes)

    def has_backlog_of(self, origin: ClientOrigin) -> bool:
        """Return whether a client has far more requests queued than a light client ever has."""
        count, used_bytes = self._usage.get(origin.routing_id, (0, 0))
        return count > _FLOOD_REQUESTS or (count > RESERVED_REQUESTS and used_bytes > RESERVED_BYTES)

    def finish(self, calls: Sequence[Call], now: float) -> None:
        """Record that ``calls`` have been answered."""
        for call in calls:
            self.in_flight -= call.cost
        if self._dispatched:
            for call in calls:
                if (entry := self._dispatched.pop(call, None)) is not None:
                    flow, is_in_window, started_at = entry
                    flow.window.record_latency(now - started_at)
                    flow.in_flight -= call.cost
                    if is_in_window:
                        flow.window.finish(call.cost, now)

    def _push(self, origin: ClientOrigin, body: bytes, now: float) -> bool:
        client, size = origin.routing_id, len(body)
        self._room -= _HANDLING_COST
        if now >= self._sweep_at:
            self._forget_idle_flows(now)
        keyspace, is_write, keys, deadline_ms, encoded_id = preview(body, self.parser.keyspaces)
        is_scan = keys is None
        if (flow := self._flows.get((client, keyspace, is_scan))) is None:
            window = self._windows.get(keyspace) or self._windows.setdefault(keyspace, Window(self._min_window))
            flow = self._flows[client, keyspace, is_scan] = Flow(client, keyspace, window)
        cost = self._scan_cost if keys is None else keys if size < _UNIT_BYTES else max(keys, size // _UNIT_BYTES)
        if not (is_overloaded := flow.refuses(cost)):
            count, used_bytes = self._usage.get(client, (0, 0))
            if (self.count < MAX_REQUESTS and self._bytes + size <= self.max_bytes) or (
                count < RESERVED_REQUESTS
                and used_bytes + size <= RESERVED_BYTES
                and self.count < 2 * MAX_REQUESTS
                and self._bytes + size <= 2 * MAX_BYTES
            ):
                if not flow.requests:
                    self._add_turn(flow, cost)
                flow.push(QueuedRequest(origin, body, is_write, is_scan, cost, deadline_ms / 1000, now, encoded_id))
                self._usage[client] = count + 1, used_bytes + size
                self.count += 1
                self._bytes += size
                return True
            flow.overflow_cost += cost
        self._refuse_in(flow, origin, body, encoded_id, _SUSTAINED if is_overloaded else _QUEUE_FULL)
        return False

    def _add_turn(self, flow: Flow, cost: int) -> None:
        """Let a light flow go first. It would otherwise wait for one tick per flow whose batches fill a tick."""
        if cost <= self._priority_room and flow.in_flight <= self._light_cost:
            self._priority_room -= cost
            self._turns.appendleft(flow)
        else:
            self._turns.append(flow)

    def _refuse_in(
        self, flow: Flow, origin: ClientOrigin, body: bytes, encoded_id: bytes | None, refusal: Refusal
    ) -> None:
        self._limited[flow.limit] += 1
        if encoded_id is None:
            self.refuse(origin, body, refusal)
        else:
            self._metrics.record_refusal(flow.keyspace, 1, len(body))
            self.refusals.append((origin, refusal.reply_to(encoded_id)))

    def refuse(self, origin: ClientOrigin, body: bytes, refusal: Refusal) -> None:
        """Refuse a request that has not started, and decode as little of it as possible."""
        if (request_id := leading_id(body)) is None:
            self.parser.shed(origin, body, refusal.error)
        else:
            keyspace, _, operations = summarize(body)
            self._metrics.record_refusal(keyspace, operations, len(body))
            self.refusals.append((origin, refusal.reply_to(dumps(request_id))))

    def dispatch(self, now: float) -> bool:
        """Fill the tick with queued requests, and refuse those that have waited too long.

        Return whether another call may find more work at once.
        """
        self.parser.now, self.wake_at = now, now + POLL_SECONDS
        self._room, self._priority_room = max(self._room, self._light_cost), self._light_cost
        turns, quantum = self._turns, self._room / len(self._turns)
        blocked: list[Flow] = []
        while turns and self._room > 0:
            flow, room = turns.popleft(), self._room
            self._serve(flow, min(max(0.0, room - quantum), room - _MIN_TURN_COST), now)
            if flow.requests:
                (blocked if self._room == room else turns).append(flow)
        has_more = bool(turns)
        # A flow that could not use its turn keeps its place.
        turns.extendleft(reversed(blocked))
        return has_more

    def _serve(self, flow: Flow, end_room: float, now: float) -> None:
        """Start or refuse a flow's requests until one must wait, or the tick's room has fallen to ``end_room``."""
        requests, window, budget = flow.requests, flow.window, self._budget
        if now >= flow.check_at:
            flow.check_growth(now)
        while requests and self._room > end_room:
            origin, body, is_write, is_scan, cost, deadline_seconds, received_at, encoded_id = requests[0]
            waited_seconds = now - received_at
            is_shed = flow.sheds_oldest()
            if is_shed or waited_seconds >= window.max_wait_seconds(deadline_seconds, now):
                flow.overflow_cost += 0 if is_shed else cost
                self._pop(flow)
                # A client retries a burst's requests with less time left than an overloaded cluster needs.
                is_sustained = is_shed or now < window.overloaded_until
                self._refuse_in(flow, origin, body, encoded_id, _SUSTAINED if is_sustained else _QUEUE_FULL)
                continue
            uses_window = flow.in_flight > self._light_cost or cost > self._light_cost
            if uses_window and not window.has_room(flow.in_flight, deadline_seconds, now, is_scan):
                flow.limit = Limit.WINDOW
                return
            if is_write and budget.bytes_per_second and not budget.try_write(flow, len(body), now):
                flow.limit = Limit.STORAGE
                if flow.advance_read(keys_in):
                    continue
                return
            self._pop(flow)
            self._limited[flow.limit] += waited_seconds >= LIMITED_SECONDS
            self._room -= cost
            flow.started_cost += cost
            call = self.parser.add(origin, body, round(waited_seconds * 1000))
            if call is not None and call.all_keys:
                call.cost, self._dispatched[call] = cost, (flow, uses_window, now)
                self.in_flight += cost
                flow.in_flight += cost
                if uses_window:
                    window.in_flight += cost

    def _pop(self, flow: Flow) -> None:
        size = len(flow.pop().body)
        count, used_bytes = self._usage.pop(flow.client)
        if count > 1:
            self._usage[flow.client] = count - 1, used_bytes - size
        self.count -= 1
        self._bytes -= size

    def _forget_idle_flows(self, now: float) -> None:
        self._sweep_at, idle_since = now + _IDLE_SECONDS, now - _IDLE_SECONDS
        self._flows = {
            name: flow
            for name, flow in self._flows.items()
            if flow.requests or flow.in_flight or flow.check_at > idle_since
        }
        self._windows = {flow.keyspace: flow.window for flow in self._flows.values()}
