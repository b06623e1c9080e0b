"""The checker of counters, sets and maps. It uses only the times and replies of operations, and knows no versions.

Every write stores a value in a *slot* of its key. A slot is a member of a set, a field of a map, or a digit of a
counter. Each increment of a counter changes another base-4 digit, so the total shows how often each one was counted.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Literal

from kvbus.testing.history import Outcome
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of

BASE = 4
DIGITS = 30
"""The number of increments whose sum fits into one counter."""
_MAX_DETAILS = 5
_STORING = ("incr", "add", "set")

type Kind = Literal["incr", "add", "set", "remove", "delete", "read"]


@dataclass(slots=True, kw_only=True)
class TypedOperation:
    """One operation and its outcome. ``remove`` empties one slot, and ``delete`` empties all slots of a key.

    Attributes:
        slot: The member, the field, or the amount of an increment, which is plus or minus a power of ``BASE``.
        value: The value of a field. No two writes have the same one.
        is_strict: Whether the operation uses a majority of the key's replicas, as every CP operation does.
        is_final: Whether this is a read after all replicas have converged.
        is_durable: False if a fault may legitimately have undone the write.
        end: The time of the reply. It stays infinite while the outcome is unknown.
        slots: The counter that a read or an increment returned, or the members or fields with their values.
        has_removed: Whether the reply to a ``remove`` reported that the slot was occupied.
    """

    kind: Kind
    key: str
    slot: str = ""
    value: str = ""
    is_strict: bool = True
    is_final: bool = False
    is_durable: bool = True
    start: float = 0.0
    end: float = inf
    outcome: Outcome = "unknown"
    found: int | Mapping[str, str] | None = None
    has_removed: bool = False

    def __str__(self) -> str:
        description = " ".join(filter(None, (self.kind, self.slot, self.value)))
        return f"{description} ({self.start:.3f} s to {self.end:.3f} s)"


def check_typed(operations: Sequence[TypedOperation], *, is_linearizable: bool) -> Verdict:
    """Check every read against the writes of its key. ``is_linearizable`` is True for a CP keyspace."""
    by_key: dict[str, list[TypedOperation]] = {}
    for operation in operations:
        by_key.setdefault(operation.key, []).append(operation)
    violations = [
        f"{key}: {violation}" for key, each in by_key.items() for violation in _Key(each, is_linearizable).violations()
    ]
    acknowledged = sum(each.outcome == "ok" for each in operations)
    success = "no update was lost or counted twice, and no removed member returned"
    return replace(verdict_of("typed", violations, success, acknowledged), details=tuple(violations[:_MAX_DETAILS]))


class _Key:
    """The history of one key."""

    def __init__(self, operations: Sequence[TypedOperation], is_linearizable: bool) -> None:
        self._operations = operations
        self._writes: dict[str, list[TypedOperation]] = {}
        for each in operations:
            if each.kind in _STORING and each.outcome != "failed":
                self._writes.setdefault(each.slot, []).append(each)
        self._removals = [each for each in operations if each.kind in ("remove", "delete") and each.outcome != "failed"]
        self._amounts = sorted((int(each.slot) for each in operations if each.kind == "incr"), key=abs)
        self._is_linearizable = is_linearizable
        # In a CP keyspace, a write that a read has returned is committed even if its own reply was lost. This maps the
        # slot and the value of such a write to the end of the first such read.
        self._seen_at: dict[tuple[str, str], float] = {}

    def violations(self) -> Iterator[str]:
        if not any(each.is_final and each.outcome == "ok" for each in self._operations):
            yield "the final read failed"
        for read in sorted(self._operations, key=lambda each: each.end):
            if read.found is None:
                continue
            slots = self._slots(read.found) if isinstance(read.found, int) else read.found
            if isinstance(slots, str):
                yield f"{read} returned {read.found}, {slots}"
                continue
            if read.kind == "incr":
                if read.slot not in slots:
                    yield f"{read} returned a total without its own amount"
                # An AP increment returns the total on its coordinator, which may be out of date whatever the quorum.
                read = replace(read, is_strict=self._is_linearizable)
            yield from self._read_violations(read, slots)
            for slot, value in slots.items() if self._is_linearizable else ():
                if sum(each.value == value for each in self._writes.get(slot, ())) == 1:
                    self._seen_at.setdefault((slot, value), read.end)

    def _slots(self, total: int) -> Mapping[str, str] | str:
        """Return the increments that add up to ``total``, or the reason why there are none."""
        slots: dict[str, str] = {}
        for amount in self._amounts:
            times = total // amount % BASE
            if times > 1:
                return f"which counts the increment by {amount} {times} times, or subtracts it"
            if times:
                slots[str(amount)] = ""
                total -= amount
        return "which is not a sum of its increments" if total else slots

    def _read_violations(self, read: TypedOperation, slots: Mapping[str, str]) -> Iterator[str]:
        for slot, value in slots.items():
            sources = [each for each in self._writes.get(slot, ()) if each.value == value and each.start <= read.end]
            removals = [self._certain_removal(each, read) for each in sources]
            if not sources:
                yield f"{read} found {slot} {value}, which was rejected or never written"
            elif all(removals):
                yield f"{read} found {sources[-1]}, although {removals[-1]} had removed it"
        for slot, writes in self._writes.items():
            for write in () if slot in slots else writes:
                if self._precedes(write, read) and not self._may_be_removed(write, read):
                    yield f"{read} lacks the acknowledged {write}"

    def _precedes(self, write: TypedOperation, later: TypedOperation) -> bool:
        """Return whether ``later`` must observe ``write``."""
        done_at = write.end
        if write.kind in _STORING:
            done_at = min(done_at, self._seen_at.get((write.slot, write.value), inf))
        overlaps = later.is_final or (write.is_strict and later.is_strict)
        return done_at < later.start and write.is_durable and overlaps

    def _certain_removal(self, write: TypedOperation, read: TypedOperation) -> TypedOperation | None:
        """Return an operation that has removed or replaced ``write``, and that ``read`` must observe."""
        writes = self._writes[write.slot]
        for removal in (*self._removals_of(write), *(each for each in writes if each.kind == "set")):
            # A removal that found the slot occupied has seen the write, if no other write can have occupied it.
            has_seen = removal.has_removed and [each for each in writes if each.start <= removal.end] == [write]
            if (has_seen or self._precedes(write, removal)) and self._precedes(removal, read):
                return removal
        return None

    def _may_be_removed(self, write: TypedOperation, read: TypedOperation) -> bool:
        return any(write.start <= each.end and each.start <= read.end for each in self._removals_of(write))

    def _removals_of(self, write: TypedOperation) -> list[TypedOperation]:
        return [each for each in self._removals if each.kind == "delete" or each.slot == write.slot]
