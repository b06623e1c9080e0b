"""Quorum tracking for a batch, which is a group of operations with the same replicas and options.

A batch has one of three outcomes at any time:

- Met: The nodes that have responded satisfy the quorum.
- Pending: The quorum is not satisfied yet, but the outstanding responses may satisfy it.
- Failed: A strict quorum fails when too few nodes can still respond. A best-effort quorum
  fails when it is unmet and all nodes that the batch still waits for are unresponsive.

A response from a node that is no longer awaited is ignored.
"""

from collections.abc import Iterable
from math import inf

from kvbus.core.diagnostics.slow_log import SLOW_SECONDS
from kvbus.core.links import Links
from kvbus.core.quorum import ReplicaSet, Requirement
from kvbus.core.request import DEADLINE_SHARE, DEFAULT_OPTIONS, RequestColumns
from kvbus.core.types import BatchId, Epoch, NodeIndex, NodeMask
from kvbus.errors import ClientError, Corrupt, NoQuorum
from kvbus_modes.ap.deadline_timer import TIMER_RESOLUTION_SECONDS, round_up_to

LINGER_SECONDS, _LINGER_STEP_SECONDS = 1.0, 0.05
"""How long a batch waits for late responses after the reply, and the interval to which that time is rounded.

Late responses are needed to track each link's outstanding requests and latency.
"""
_STEP_SHARE = 0.05
"""The interval to which a deadline is rounded, as a fraction of the timeout, up to ``TIMER_RESOLUTION_SECONDS``."""
PEER_UNREADABLE = "another node's replica is corrupt or is still being rebuilt"
REBUILDING = "this node's data directory is new or restored and is still being rebuilt"
MOVING = "a replica is still being moved or rebuilt"
_NO_COLUMNS = RequestColumns("", "", DEFAULT_OPTIONS)


class Batch:
    """The quorum state that reads, writes and scans have in common."""

    __slots__ = (
        "answered",
        "awaited",
        "columns",
        "deadline",
        "id",
        "lost",
        "replicas",
        "replied",
        "requirement",
        "slow_at",
        "started",
        "unreadable_reason",
        "was_met",
    )

    def __init__(
        self, id: BatchId, columns: RequestColumns, replicas: ReplicaSet, requirement: Requirement, now: float
    ) -> None:
        self.id = id
        self.columns = columns
        self.replicas = replicas
        self.requirement = requirement
        self.started, self.slow_at = now, now + SLOW_SECONDS
        seconds = columns.options.deadline_ms * (DEADLINE_SHARE / 1000)
        self.deadline = round_up_to(now + seconds, min(seconds * _STEP_SHARE, TIMER_RESOLUTION_SECONDS))
        # These are disjoint subsets of the replicas. ``lost`` holds the nodes that are unreachable or have failed.
        self.answered: NodeMask = 0
        self.awaited: NodeMask = 0
        self.lost: NodeMask = 0
        self.replied = self.was_met = False
        # The reason why a replica could not be read. It is empty if no replica was unreadable.
        self.unreadable_reason = ""

    def too_few_replicas_error(self) -> ClientError:
        """Return the error for a quorum that failed because replicas are corrupt, rebuilding or being moved."""
        intact = (self.answered | self.awaited).bit_count()
        if self.unreadable_reason in (REBUILDING, MOVING):
            return NoQuorum(
                f"{self.unreadable_reason}, and too few other replicas respond; retry shortly or use another node",
                details={"required": self.requirement.needed, "alive": intact},
            )
        return Corrupt(
            f"{self.unreadable_reason}; intact replicas: at most {intact} of the {self.requirement.needed} required. "
            "Use a smaller quorum, overwrite the key, or restore the node's data"
        )

    def is_met(self) -> bool:
        """Return whether the responses satisfy the quorum, and keep the result in ``was_met``."""
        self.was_met = is_met = self.requirement.met_by(self.answered)
        if is_met:
            self.check_invariants()
        return is_met

    def may_be_met(self, responsive: NodeMask) -> bool:
        """Return whether a quorum that is not met is pending. The ``responsive`` nodes are expected to respond soon."""
        if self.requirement.is_strict:
            return self.requirement.met_by(self.answered | self.awaited)
        return self.awaited & responsive != 0

    def is_outdated(self, epoch: Epoch) -> bool:
        """Return whether a replica has refused a read because of a move, and the topology has since changed.

        Such a read starts again under the topology ``epoch``. It would otherwise need all other replicas, even a faulty
        one.
        """
        return self.unreadable_reason == MOVING and self.replicas.epoch < epoch

    def check_invariants(self) -> None:
        """Assert that no node is counted twice, and that only the batch's replicas are counted."""
        answered, awaited, lost = self.answered, self.awaited, self.lost
        # The sum of masks equals their union only if they are disjoint.
        assert answered + awaited + lost == (answered | awaited | lost) & self.replicas.mask, (
            "a node is counted twice, or is counted although it is not a replica"
        )

    def note_late(self) -> None:
        """Record the replicas that have not responded. Call this at the first event after ``slow_at``."""
        self.slow_at = inf
        self.columns.note_late(self.awaited | self.lost)

    def mark_answered(self, node: NodeIndex) -> bool:
        """Move ``node`` from ``awaited`` to ``answered``. Return False if it was not awaited."""
        if not (bit := self.awaited & 1 << node):
            return False
        self.awaited ^= bit
        self.answered |= bit
        return True

    def mark_lost(self, node: NodeIndex) -> bool:
        """Move ``node`` from ``awaited`` to ``lost``. Return False if it was not awaited."""
        bit = 1 << node
        if not self.awaited & bit:
            return False
        self.awaited &= ~bit
        self.lost |= bit
        return True

    def mark_all_lost(self, nodes: Iterable[NodeIndex]) -> int:
        """Move each awaited node in ``nodes`` to ``lost``, and return how many were moved."""
        return sum(map(self.mark_lost, dict.fromkeys(nodes)))

    def retire(self, now: float) -> None:
        """Free the operations after the reply. Late responses are still counted for up to ``LINGER_SECONDS``."""
        self.columns = _NO_COLUMNS
        self.deadline = min(
            self.deadline, round_up_to(now + LINGER_SECONDS - _LINGER_STEP_SECONDS, _LINGER_STEP_SECONDS)
        )

    def release(self, links: Links) -> None:
        """Stop waiting, and cancel the outstanding request on the link to each awaited node."""
        awaited = self.awaited
        while awaited:
            node = (awaited & -awaited).bit_length() - 1
            awaited &= awaited - 1
            if node != links.me:
                links.cancel_request(NodeIndex(node))
        self.awaited = 0
