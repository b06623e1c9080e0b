"""The register model: the sequential specification of one key.

A key is initially absent, at revision 0. Every applied put, delete and cas gives it a higher revision than before, by
any amount. A write's revision is unknown if the write had no reply or the store reports no revisions. An unknown
revision can be any number above the earlier revisions, until an operation observes it and so determines its value.

===========  =====================================  ===========================
operation    precondition                           resulting state
===========  =====================================  ===========================
put          none                                   its value, a new revision
delete       none                                   absent, a new revision
cas n        the key exists at revision n           its value, a new revision
cas 0        the key does not exist                 its value, a new revision
conflict n   the key is not at revision n, and is   unchanged
             at the returned revision, if any
get          the key has the returned value, and    unchanged
             the returned revision, if any
===========  =====================================  ===========================
"""

from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from kvbus.testing.history import Operation

OPEN: Final = 1 << 62
"""The ``Entry.ret`` of an operation that never completed. It is later than every real return."""

NONE_EXCLUDED: Final[frozenset[int]] = frozenset()


class State(NamedTuple):
    """The state of a key between two operations.

    ``value`` is None if the key is absent. If ``known`` is true, ``floor`` is the key's revision. Otherwise no client
    has received the revision yet, and it can be any number above ``floor`` that is not in ``excluded``.
    """

    value: str | None
    floor: int
    known: bool
    excluded: frozenset[int]


INITIAL: Final = State(None, 0, True, NONE_EXCLUDED)


@dataclass(slots=True, eq=False)
class Entry:
    """An operation in the form that the search uses: a time window, a precondition and an effect.

    All calls and returns of the key's operations are sorted by time, and a *rank* is a position in that order.

    Attributes:
        call: The rank of the operation's call.
        ret: The rank of the operation's return. The operation takes effect between ``call`` and ``ret``.
        required: False if the operation may or may not have been applied.
        seen: The revision that the operation observed, or 0 if there is none.
        conflict: The revision that a failed cas expected, or -1 for any other operation.
        rev: The revision that the operation wrote, or 0 if there is none.
        idle: True for a write on which no other operation depends.
    """

    operation: Operation
    call: int
    ret: int
    required: bool
    reads: bool = False
    read_value: str | None = None
    exists: bool = False
    seen: int = 0
    conflict: int = -1
    writes: bool = False
    value: str | None = None
    rev: int = 0
    idle: bool = False

    @property
    def blind(self) -> bool:
        """Whether this is a put or delete, which is legal in every state."""
        return self.writes and self.operation.op != "cas"

    @property
    def is_get(self) -> bool:
        """Whether this is a get, which requires a value and does not change the key."""
        return self.operation.op == "get"


def step(entry: Entry, state: State) -> State | None:
    """Return the state after ``entry``: the same object if nothing changes, or None if the entry is illegal."""
    value, floor, known, excluded = state
    if entry.reads and entry.read_value != value:
        return None
    if entry.exists and value is None:
        return None
    seen = entry.seen
    if seen:
        if known:
            if seen != floor:
                return None
        elif seen <= floor or seen in excluded:
            return None
        else:
            floor = seen
            state = State(value, floor, True, NONE_EXCLUDED)
    if entry.conflict >= 0:
        return _after_conflict(entry.conflict, state)
    if not entry.writes:
        return state
    if entry.rev:
        return State(entry.value, entry.rev, True, NONE_EXCLUDED) if entry.rev > floor else None
    return State(entry.value, floor, False, NONE_EXCLUDED)


def _after_conflict(expected: int, state: State) -> State | None:
    value, floor, known, excluded = state
    if expected == 0:
        return state if value is not None else None
    if value is None:
        return state
    if known:
        return state if floor != expected else None
    if expected <= floor or expected in excluded:
        return state
    return State(value, floor, False, excluded | {expected})


def entries(operations: list[Operation], until: float = inf) -> list[Entry]:
    """Convert one key's operations to entries, using the history up to the time ``until``, in seconds.

    Definite failures other than cas conflicts are omitted, and so are reads without a reply, because neither has an
    effect. A write whose reply arrived after ``until`` is treated as having no reply. If one operation ends at the
    instant at which another starts, the two are concurrent, because the clock cannot order them.
    """
    relevant = [each for each in operations if each.start <= until and _can_matter(each, until)]
    events: list[tuple[float, bool, int]] = []
    for number, operation in enumerate(relevant):
        events.append((operation.start, False, number))
        if operation.end is not None and operation.end <= until and operation.answered:
            events.append((operation.end, True, number))
    events.sort()
    calls = [0] * len(relevant)
    returns = [OPEN] * len(relevant)
    for rank, (_, is_return, number) in enumerate(events):
        (returns if is_return else calls)[number] = rank
    return [_entry(*each) for each in zip(relevant, calls, returns, strict=True)]


def _can_matter(operation: Operation, until: float) -> bool:
    if operation.op == "get" or operation.conflicted:
        return operation.answered and operation.end is not None and operation.end <= until
    return operation.outcome != "failed"


def _entry(operation: Operation, call: int, ret: int) -> Entry:
    entry = Entry(operation, call, ret, required=ret != OPEN)
    rev = operation.rev or 0 if entry.required else 0
    if operation.op == "get":
        found = operation.found or ()
        entry.reads, entry.read_value, entry.seen = True, found[0] if found else None, rev
    elif operation.conflicted:
        entry.conflict, entry.seen = operation.expected or 0, rev
        entry.reads = operation.rev == 0
    else:
        entry.writes, entry.value, entry.rev = True, operation.value, rev
        if operation.op == "cas":
            entry.seen = operation.expected or 0
            entry.exists = entry.seen > 0
            entry.reads = entry.seen == 0
    return entry
