"""A *flow*, which is the queued requests of one connection to one keyspace, and the rule for refusing them.

A burst may wait for most of its deadline, and so may the requests of a fixed pool of workers. A flow is *overloaded*
only if its queue keeps growing, which means that work arrives faster than it completes. For one deadline, the node then
keeps the queue short and refuses the excess. After that, the queue must grow again before the node refuses more.

The refused workers of a pool also make the queue grow when they return. A throttled client lets them return at twice
the rate of completions, for up to half a deadline. The growth must be longer or steeper than that, so that an overload
ends when its cause ends.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import NamedTuple

from kvbus.core.metrics import Limit
from kvbus.core.request import ClientOrigin
from kvbus.node.flow_control.window import Window

_CHECK_SHARE = 1 / 8
"""The interval between two checks of a queue's length, as a share of the deadline."""
_GROWTH_FACTOR = 1.05
_OVERLOAD_GROWTHS = 6
"""An overload can begin when the checks that found growth outnumber the others by this much."""
_EXCESS_FACTOR = 2
"""An overload begins if a queue takes this many intervals to drain, and then limits it to an interval divided by this.

A queue that exceeds its limit by this factor also loses its oldest requests. Growth is *steep* if it exceeds the
started work by this factor, and then counts twice during an overload of the keyspace and shortly after it.
"""
_SMALL_SHARE = 1 / 8
"""A request below this share of its flow's mean cost is not refused early, such as a lock renewal among batches."""
_MAX_INDEXED_KEYS = 65_536
"""A read can overtake the writes of at most this many keys. The limit bounds the memory for their keys."""


class QueuedRequest(NamedTuple):
    """A request that has not been started. It is kept encoded, because decoded fields take more memory."""

    origin: ClientOrigin
    body: bytes
    is_write: bool
    is_scan: bool
    cost: int
    deadline_seconds: float
    received_at: float
    encoded_id: bytes | None


@dataclass(slots=True)
class Accepting:
    """The state in which a flow refuses nothing early, and each check looks for growth.

    Attributes:
        peak_cost: The highest queued cost that a check has found, less the cost that has overflowed since.
        growths: The number of checks that found growth, minus the number of the other checks.
    """

    peak_cost: int = 0
    growths: int = 0
    max_cost = inf


@dataclass(slots=True)
class Overloaded:
    """The state in which a flow refuses the requests beyond ``max_cost``. The first check after ``until`` ends it."""

    max_cost: float
    until: float


class Flow:
    """The queued scans, or the other queued requests, of one connection to one keyspace, in the order of their arrival.

    Attributes:
        window: The window of the keyspace.
        in_flight: The cost of the requests that have left the queue and have no reply yet.
        limit: The limit for which the flow has last waited.
        check_at: The time at which :meth:`check_growth` is due.
        overflow_cost: The cost of the requests that have found no room, or have run out of time, since the last check.
        state: Whether the flow is overloaded. Its ``max_cost`` is the cost that may be queued.
        started_cost: The cost of the requests that have started since the last check.
    """

    def __init__(self, client: bytes, keyspace: str, window: Window) -> None:
        self.client, self.keyspace, self.window = client, keyspace, window
        self.requests: deque[QueuedRequest] = deque()
        self.in_flight = self.started_cost = self.overflow_cost = self._cost = 0
        self.limit = Limit.CPU
        self.check_at = -inf
        # Whether the queue has been empty since the last check.
        self._was_empty = True
        self.state: Accepting | Overloaded = Accepting()
        # The keys that each of the first requests writes, and the number of those requests that write each key.
        self._indexed: deque[Sequence[bytes]] = deque()
        self._written_keys: dict[bytes, int] = {}

    def push(self, request: QueuedRequest) -> None:
        if not self.requests:
            self._was_empty = True
            if request.received_at >= self.check_at:
                # The queue was empty when its check was due.
                assert self._cost == len(self._indexed) == len(self._written_keys) == 0
                self.check_at = request.received_at + request.deadline_seconds * _CHECK_SHARE
                self.limit, self.overflow_cost, self.started_cost = Limit.CPU, 0, 0
                self.state = Accepting()
        self.requests.append(request)
        self._cost += request.cost

    def pop(self) -> QueuedRequest:
        """Remove the oldest request."""
        request = self.requests.popleft()
        self._cost -= request.cost
        if self._indexed:
            for key in self._indexed.popleft():
                if (count := self._written_keys.pop(key)) > 1:
                    self._written_keys[key] = count - 1
        return request

    def check_growth(self, now: float) -> None:
        """Compare the queue's length with its peak, and begin or end an overload.

        A queue that has overflowed counts as growing if it would have exceeded its peak otherwise.
        """
        assert len(self._indexed) <= len(self.requests) <= self._cost, "each request costs at least one unit"
        assert self.in_flight >= 0
        deadline_seconds = self.requests[0].deadline_seconds
        short_cost = self.started_cost / _EXCESS_FACTOR
        if isinstance(self.state, Accepting):
            self.state.peak_cost = max(0, self.state.peak_cost - self.overflow_cost)
        match state := self.state:
            case Overloaded() if now < state.until:
                state.max_cost = max(state.max_cost, short_cost)
            case Overloaded():
                self.state = Accepting(self._cost)
            case Accepting() if self._cost > state.peak_cost * (1 if self.overflow_cost else _GROWTH_FACTOR):
                is_steep = self._cost - state.peak_cost > _EXCESS_FACTOR * self.started_cost
                weight = 2 if is_steep and now < self.window.overloaded_until else 1
                state.peak_cost = self._cost
                state.growths = min(state.growths + weight, _OVERLOAD_GROWTHS)
                # The work that a flow has started shows its share of the capacity only if its queue was never empty.
                is_long = not self._was_empty and self._cost > _EXCESS_FACTOR * self.started_cost
                if state.growths == _OVERLOAD_GROWTHS and is_long:
                    self.state = Overloaded(short_cost, until=now + deadline_seconds)
                    renewal_seconds = deadline_seconds * _CHECK_SHARE * _OVERLOAD_GROWTHS
                    self.window.overloaded_until = self.state.until + renewal_seconds
            case Accepting():
                state.growths = max(state.growths - 1, 0)
        self.check_at, self.started_cost = now + deadline_seconds * _CHECK_SHARE, 0
        self.overflow_cost, self._was_empty = 0, False

    def refuses(self, cost: int) -> bool:
        """Return whether the flow is overloaded and has no room for a request of ``cost``."""
        return self._cost > self.state.max_cost and cost * len(self.requests) >= self._cost * _SMALL_SHARE

    def sheds_oldest(self) -> bool:
        """Return whether the flow is overloaded and its queue is far too long, as it is when an overload begins."""
        return (
            self._cost > _EXCESS_FACTOR * self.state.max_cost
            and len(self.requests) > 1
            and self.refuses(self.requests[0].cost)
        )

    def advance_read(self, keys_of: Callable[[bytes], Sequence[bytes]]) -> bool:
        """Move the oldest read whose keys have no earlier queued write to the front. Return False if there is none.

        Each request is examined only once. ``keys_of`` returns the keys in a request's body.
        """
        indexed, written = self._indexed, self._written_keys
        for request in islice(self.requests, len(indexed), None) if len(indexed) < len(self.requests) else ():
            if len(written) >= _MAX_INDEXED_KEYS:
                break
            keys = keys_of(request.body)
            if request.is_write:
                for key in keys:
                    written[key] = written.get(key, 0) + 1
            elif written.keys().isdisjoint(keys):
                del self.requests[len(indexed)]
                self.requests.appendleft(request)
                indexed.appendleft(())
                return True
            indexed.append(keys if request.is_write else ())
        return False
