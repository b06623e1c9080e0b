"""The limit on the bytes that a client has sent to one node without getting a reply.

ZeroMQ accepts all data that arrives, so a node that falls behind can protect its memory only by pausing connections.
A client that keeps its large requests until the earlier ones are answered needs no pause. Those requests can also still
go to another node, or fail with a definite error.

Small requests are neither counted nor held, because the limit on the number of requests bounds their bytes. The reads
and the writes of each keyspace form separate *flows*, so that stalled writes hold up nothing else.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvbus.client.api.operation import Operation
from kvbus.client.machine.batching import Frame
from kvbus.core.operations import WRITES

SMALL_REQUEST_BYTES = 2048
MAX_UNANSWERED_BYTES = 6 << 20
"""With this limit and one further batch each, eight worker processes fit into the request queue of a stalled node."""
_RESERVED_BYTES = 1 << 20
"""A flow may have this many unanswered bytes whatever the other flows have."""

_Flow = tuple[str, bool]


class _Held(NamedTuple):
    operations: list[Operation]
    size_bytes: int


@dataclass(slots=True)
class _Node:
    unanswered: Counter[_Flow] = field(default_factory=Counter[_Flow])
    held: dict[_Flow, deque[_Held]] = field(default_factory=dict[_Flow, deque[_Held]])


class UnansweredBytes:
    """The large requests that each node has not answered, and the operations that wait for those replies.

    Attributes:
        nodes: The nodes that have either of these, by address. While it is empty, only :meth:`record_sent` is needed.
        may_release: Whether :meth:`release` may return operations.
    """

    def __init__(self) -> None:
        self.nodes: dict[str, _Node] = {}
        self.may_release = False

    def record_sent(self, address: str, frame: Frame, size_bytes: int) -> None:
        """Count a request that is not small."""
        self.nodes.setdefault(address, _Node()).unanswered[_flow_of(frame)] += size_bytes

    def record_ended(self, address: str, frame: Frame, size_bytes: int) -> None:
        """Stop counting a request, which has been answered or given up."""
        node = self.nodes[address]
        node.unanswered -= Counter({_flow_of(frame): size_bytes})
        if node.held:
            self.may_release = True
        elif not node.unanswered:
            del self.nodes[address]

    def is_full(self, address: str, frame: Frame) -> bool:
        """Return whether ``frame`` must wait unless it is small. The request that reaches the limit may exceed it."""
        return address in self.nodes and _is_full(self.nodes[address].unanswered, _flow_of(frame))

    def hold(self, address: str, frame: Frame, operations: list[Operation], size_bytes: int) -> None:
        """Keep the ``operations`` of a frame for which the node :meth:`is_full`."""
        self.nodes[address].held.setdefault(_flow_of(frame), deque()).append(_Held(operations, size_bytes))

    def release(self, is_avoided: Callable[[str], bool] = lambda address: False) -> list[Operation]:
        """Return the operations for which there is room now.

        The unanswered bytes of an avoided node do not count, because its operations will probably go elsewhere.
        """
        released: list[Operation] = []
        for address, node in self.nodes.items():
            expected = Counter[_Flow]() if is_avoided(address) else node.unanswered.copy()
            for flow, queue in node.held.items():
                while queue and not _is_full(expected, flow):
                    released += queue[0].operations
                    expected[flow] += queue.popleft().size_bytes
        self._forget_empty()
        # The room remains if these operations go to another node.
        self.may_release = bool(released)
        return released

    def remove(self, is_overdue: Callable[[str, Operation], bool]) -> list[Operation]:
        """Remove and return the operations of the frames whose first operation is overdue at its node."""
        removed: list[Operation] = []
        for address, node in self.nodes.items():
            for flow, queue in node.held.items():
                node.held[flow] = kept = deque[_Held]()
                for held in queue:
                    if is_overdue(address, held.operations[0]):
                        removed += held.operations
                    else:
                        kept.append(held)
        self._forget_empty()
        return removed

    def count_held(self) -> int:
        queues = [queue for node in self.nodes.values() for queue in node.held.values()]
        return sum(len(held.operations) for queue in queues for held in queue)

    def _forget_empty(self) -> None:
        for node in self.nodes.values():
            node.held = {flow: queue for flow, queue in node.held.items() if queue}
        self.nodes = {address: node for address, node in self.nodes.items() if node.held or node.unanswered}


def _flow_of(frame: Frame) -> _Flow:
    first = frame.operations[0]
    return first.params.keyspace, first.kind in WRITES


def _is_full(unanswered: Counter[_Flow], flow: _Flow) -> bool:
    return unanswered[flow] >= _RESERVED_BYTES and unanswered.total() >= MAX_UNANSWERED_BYTES
