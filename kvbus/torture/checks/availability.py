"""The availability check: an operation must be answered if it can certainly reach the replicas that it needs."""

from collections.abc import Iterable
from typing import Unpack

from kvbus.errors import TooManySiblings
from kvbus.sim.world import World
from kvbus.testing.history import Kind, Operation, Outcome
from kvbus.testing.recorder import Recorder, ReplyFields, RequestFields
from kvbus.testing.verdict import Verdict
from kvbus.torture.fault_injector import FaultInjector

STRICT_KEYS = "firm-"
"""The prefix of the keys whose operations require a strict quorum."""
ELECTION_SECONDS = 5.0
"""The time after a fault during which a majority may still have no leader."""
_HEALTHY_SHARE = 0.999
_WRITES = ("put", "add")


class AvailabilityRecorder(Recorder):
    """A recorder that also tracks which operations the cluster was required to answer.

    An answer is required only if no fault on the contacted node or the key's owners began or ended shortly before or
    during the operation. For a read, that node also needs a working link to an owner. For an operation with a strict
    quorum, all links between these nodes must work.

    No answer is required for the final reads at the end of a run, or for an operation that waits behind an earlier
    operation of the same client on the same key.
    """

    def __init__(self, world: World, injector: FaultInjector) -> None:
        super().__init__()
        self._world = world
        self._injector = injector
        self._requirements: dict[int, tuple[list[str], float]] = {}
        self._required = self._answered = 0
        self._unanswered: list[Operation] = []

    @property
    def in_flight_count(self) -> int:
        return len(self._in_flight)

    def begin(self, at: float, client: int, op: Kind, key: str, **request: Unpack[RequestFields]) -> int:
        """Record the invocation of an operation. See :meth:`Recorder.begin`."""
        earlier = [self._operations[number] for number in self._in_flight]
        number = super().begin(at, client, op, key, **request)
        node = request.get("node")
        if node is not None and not request.get("final") and (client, key) not in [(e.client, e.key) for e in earlier]:
            owners = self.relevant_nodes(key)
            if self.must_answer(node, owners, op, key) and not self._may_reply_late(node):
                nodes = [node, *owners]
                self._requirements[number] = (nodes, self._injector.changed_at(nodes))
        return number

    def _may_reply_late(self, node: str) -> bool:
        """Return whether a slow clock can make a node wait for another key of a batch beyond the client's deadline."""
        world = self._world
        return world.processes[node].clock.rate < 1 and not self._injector.is_fully_connected(node, world.members())

    def relevant_nodes(self, key: str) -> list[str]:
        """Return the nodes on which the availability of a key depends."""
        return self._world.owners("default", key.encode())

    def must_answer(self, node: str, owners: list[str], op: Kind, key: str) -> bool:
        """Return whether an operation sent to ``node`` now must be answered, provided that no fault intervenes."""
        injector = self._injector
        if key.startswith(STRICT_KEYS):
            return injector.is_fully_connected(node, owners)
        return injector.is_steady(node, owners) if op in _WRITES else injector.reachable_owner_count(node, owners) > 0

    def end(
        self,
        number: int,
        at: float,
        outcome: Outcome,
        *,
        found: Iterable[str] | None = None,
        **reply: Unpack[ReplyFields],
    ) -> Operation:
        """Record the completion of an operation. See :meth:`Recorder.end`."""
        operation = super().end(number, at, outcome, found=found, **reply)
        requirement = self._requirements.pop(number, None)
        if requirement is not None and requirement[1] == self._injector.changed_at(requirement[0]):
            self._required += 1
            if operation.answered or operation.error == TooManySiblings.code:
                self._answered += 1
            else:
                self._unanswered.append(operation)
        return operation

    def verdict(self) -> Verdict:
        """Check that at least 99.9 % of the required operations were answered."""
        share = self._answered / self._required if self._required else 1.0
        reason = f"{self._answered} of {self._required} operations that had to be answered were answered"
        details = tuple(f"{operation.key}: {operation.describe()}" for operation in self._unanswered[:5])
        return Verdict(
            checker="reach", ok=share >= _HEALTHY_SHARE, reason=reason, judged=self._required, details=details
        )


class MajorityRecorder(AvailabilityRecorder):
    """A recorder for CP runs.

    It requires an answer once a majority of the key's Raft group has been stable for long enough.
    """

    def relevant_nodes(self, key: str) -> list[str]:
        """Return the members of the key's Raft group, including witnesses."""
        return self._world.voters("default", key.encode())

    def must_answer(self, node: str, owners: list[str], op: Kind, key: str) -> bool:
        """Return whether ``node`` is connected to a stable majority."""
        return self._injector.has_stable_majority(node, owners, ELECTION_SECONDS)
