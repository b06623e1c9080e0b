"""The AP availability check: writes must succeed, and so must reads that can certainly reach a replica."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Unpack

from kvbus.errors import TooManySiblings
from kvbus.sim.world import World
from kvbus.testing.history import Kind, Operation, Outcome
from kvbus.testing.recorder import Asked, Recorder, Told
from kvbus.testing.verdict import Verdict
from kvbus.torture.fault_injector import Trouble
from kvbus.torture.workloads.sets import FIRM_KEYS

_HEALTHY_SHARE = 0.999
_WRITES = ("put", "add")


class ReachRecorder(Recorder):
    """A recorder that also tracks which operations the cluster was required to answer.

    An operation is required only if its node and the key's owners were in the same steady state from its start to its
    end. A read also needs a working link from its node to an owner. An operation with a strict quorum needs working
    links between all of these nodes.

    Final reads are exempt. So are operations that wait behind an earlier operation of the same client on the same key.
    """

    def __init__(self, world: World, trouble: Trouble, header: Mapping[str, object]) -> None:
        super().__init__(header)
        self._world = world
        self._trouble = trouble
        self._since: dict[int, tuple[list[str], float]] = {}
        self._owed = self._given = 0
        self._refused: list[Operation] = []

    @property
    def open_count(self) -> int:
        """The number of operations in flight."""
        return len(self._open)

    def begin(self, at: float, client: int, op: Kind, key: str, **asked: Unpack[Asked]) -> int:
        """Record the invocation of an operation. See :meth:`Recorder.begin`."""
        earlier = [self._operations[number] for number in self._open]
        number = super().begin(at, client, op, key, **asked)
        node = asked.get("node")
        if node is not None and not asked.get("final") and (client, key) not in [(e.client, e.key) for e in earlier]:
            owners = self.concerned(key)
            if self.is_owed(node, owners, op, key):
                nodes = [node, *owners]
                self._since[number] = (nodes, self._trouble.changed_at(nodes))
        return number

    def concerned(self, key: str) -> list[str]:
        """Return the nodes on which the availability of a key depends."""
        return self._world.owners("default", key.encode())

    def is_owed(self, node: str, owners: list[str], op: Kind, key: str) -> bool:
        """Return whether an operation sent to ``node`` now must be answered, provided that no fault intervenes."""
        trouble = self._trouble
        if key.startswith(FIRM_KEYS):
            return trouble.steady_circle(node, owners)
        return trouble.is_steady(node, owners) if op in _WRITES else trouble.steady_reach(node, owners) > 0

    def end(
        self, number: int, at: float, outcome: Outcome, *, found: Iterable[str] | None = None, **told: Unpack[Told]
    ) -> Operation:
        """Record the completion of an operation. See :meth:`Recorder.end`."""
        operation = super().end(number, at, outcome, found=found, **told)
        owed = self._since.pop(number, None)
        if owed is not None and owed[1] == self._trouble.changed_at(owed[0]):
            self._owed += 1
            if operation.answered or operation.error == TooManySiblings.code:
                self._given += 1
            else:
                self._refused.append(operation)
        return operation

    def reach(self) -> Verdict:
        """Check that at least 99.9 % of the required operations were answered."""
        share = self._given / self._owed if self._owed else 1.0
        reason = f"{self._given} of {self._owed} operations that had to be answered were answered"
        details = tuple(f"{operation.key}: {operation.describe()}" for operation in self._refused[:5])
        return Verdict(checker="reach", ok=share >= _HEALTHY_SHARE, reason=reason, judged=self._owed, details=details)
