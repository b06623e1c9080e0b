"""The state of a key in a typed keyspace: a CRDT that is stored in the values of ordinary siblings.

Each sibling holds the full state, which has two independent parts:

- *Entries* form an observed-remove set. An entry is a set member, a map field or the plain value, together with the dot
  that wrote it. The sibling's context serves as the set of observed dots, so removed entries leave no trace.
- *Shares* form a counter. Each actor has one share, with a floor that marks how much of it has been deleted.
  :mod:`pruning` merges the shares of a server's retired actors into one, which belongs to the actor of the watermark.

A read folds the siblings into one state. A write folds them too, and stores one sibling that replaces them all.

Source: RECORD.md, "Typed state".
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

import cbor2

from kvbus.core.typed.values import TypedValue
from kvbus.core.typed.writes import as_integer
from kvbus_modes.ap.versions.context import Actor, Dot, Watermarks, is_below
from kvbus_modes.ap.versions.record import Sibling, decode_record
from kvbus_modes.ap.versions.siblings import EpochLease, coordinate

VERSION = b"\x01"

VALUE, MEMBER, FIELD = b"v", b"m", b"f"
"""The first byte of an entry's name. The member or the name of the field follows."""

type Mark = tuple[int, int]
"""A point in an actor's increments: the counter of a dot, and the sum of all increments up to that dot."""
_START: Mark = (0, 0)


class Share(NamedTuple):
    """One actor's part of a counter. The increments up to ``floor`` have been deleted."""

    latest: Mark = _START
    floor: Mark = _START


class Entry(NamedTuple):
    """The value of an entry. Among entries of one name, the highest timestamp wins. A member has the timestamp 0."""

    timestamp: int
    value: bytes


@dataclass(slots=True)
class State:
    """The entries by name and dot, the shares by actor, and the time (Unix ms) at which the state expires.

    ``watermarks`` are those of the state's context. The share of a watermark's actor is a merged share.
    """

    entries: dict[tuple[bytes, Dot], Entry] = field(default_factory=dict[tuple[bytes, Dot], Entry])
    shares: dict[Actor, Share] = field(default_factory=dict[Actor, Share])
    expiry_ms: float = 0
    watermarks: Watermarks = field(default_factory=dict[int, int])

    @property
    def is_counter(self) -> bool:
        """Whether some increment has not been deleted."""
        return any(latest > floor for latest, floor in self.shares.values())

    @property
    def exists(self) -> bool:
        """Whether a read finds the key."""
        return bool(self.entries) or self.is_counter

    @property
    def number(self) -> int:
        """The sum of the increments that have not been deleted."""
        return sum(latest[1] - floor[1] for latest, floor in self.shares.values())

    def clear(self) -> None:
        """Remove all entries and increments. The shares stay, because their floors record the removal."""
        self.entries = {}
        self.shares = {actor: Share(latest, latest) for actor, (latest, _) in self.shares.items()}

    def typed_value(self) -> TypedValue:
        """Return the value that clients see. A plain value that is not an integer hides concurrent increments."""
        members = frozenset(name[1:] for name, _ in self.entries if name[:1] == MEMBER)
        ranked = sorted(
            (entry.timestamp, dot, name, entry.value)
            for (name, dot), entry in self.entries.items()
            if name[:1] != MEMBER
        )
        winners = {name: value for _, _, name, value in ranked}
        value = winners.pop(VALUE, None)
        if self.is_counter and (base := 0 if value is None else as_integer(value)) is not None:
            value = b"%d" % (base + self.number)
        return TypedValue(value, members, {name[1:]: each for name, each in winners.items()})


def fold(record: bytes | None, wall_ms: int) -> State:
    """Join the siblings of ``record``.

    Removals apply from all siblings, including deleted and expired ones. An entry or an increment survives only if a
    live sibling contains it.

    Raises:
        ValueError: The record or the state in one of its siblings is malformed.
    """
    siblings = decode_record(record) if record else []
    states = [decode(sibling) for sibling in siblings]
    living = [state for state in states if state.expiry_ms > wall_ms]
    if len(states) == 1 and living:
        return states[0]
    observed = [(state, sibling.context.with_dot(sibling.dot)) for state, sibling in zip(states, siblings, strict=True)]
    joined = State(watermarks=_align_shares(states))
    for state in living:
        for key, entry in state.entries.items():
            if all(key in other.entries or not seen.contains(key[1]) for other, seen in observed):
                joined.entries[key] = entry
                joined.expiry_ms = max(joined.expiry_ms, state.expiry_ms)
    for actor in dict.fromkeys(actor for state in states for actor in state.shares):
        known = [state.shares[actor] for state in states if actor in state.shares]
        latest, floor = max(share.latest for share in known), max(share.floor for share in known)
        expiries = [state.expiry_ms for state in living if state.shares.get(actor, Share()).latest > floor]
        joined.shares[actor] = Share(latest, floor if expiries else latest)
        joined.expiry_ms = max([joined.expiry_ms, *expiries])
    return joined


def _align_shares(states: Sequence[State]) -> Watermarks:
    """Merge the shares of all ``states`` up to their highest watermarks, and return these watermarks.

    The pruned state has the final sum of the retired actors. A merged share cannot be split again, so a delete in
    another state applies to it only if the delete saw exactly that sum. All members had the sum when they agreed to the
    pruning, so only a state from a restored data directory can lack a part of it.
    """
    watermarks = dict(sorted(actor for state in states for actor in state.watermarks.items()))
    if not watermarks:
        return watermarks
    for state in states:
        state.shares = _merged(state.shares, watermarks)
    for actor in watermarks.items():
        pruned = [state for state in states if actor in state.watermarks.items()]
        final = max(state.shares.get(actor, Share()).latest for state in pruned)
        for state in states:
            latest, floor = state.shares.pop(actor, Share())
            if latest == final > _START and (floor == latest or actor in state.watermarks.items()):
                state.shares[actor] = Share(latest, floor)
            elif latest > floor and final > _START:
                state.shares[actor] = Share(min(latest, final))
    return watermarks


def _merged(shares: Mapping[Actor, Share], watermarks: Watermarks) -> dict[Actor, Share]:
    """Return ``shares`` with those below each watermark added up. The counters of the marks are added up too."""
    merged: dict[Actor, Share] = {}
    for actor, share in shares.items():
        owner = (actor[0], watermarks[actor[0]]) if is_below(actor, watermarks) else actor
        latest, floor = merged.get(owner, Share())
        merged[owner] = Share(_add(latest, share.latest), _add(floor, share.floor))
    return merged


def _add(a: Mark, b: Mark) -> Mark:
    return a[0] + b[0], a[1] + b[1]


def encode_retired_shares(sibling: Sibling, watermarks: Watermarks) -> bytes:
    """Return a canonical encoding of the sibling's shares that ``watermarks`` would merge.

    Raises:
        ValueError: As for :func:`decode`.
    """
    return cbor2.dumps(sorted(row for row in _rows(decode(sibling).shares) if is_below((row[0], row[1]), watermarks)))


def with_merged_shares(value: bytes | None, watermarks: Watermarks) -> bytes | None:
    """Return a sibling's well-formed value with the shares below each watermark merged into one."""
    if value is None:
        return None
    actors, entries, rows, added, by = cbor2.loads(value[1:])
    return VERSION + cbor2.dumps((actors, entries, _rows(_merged(_shares(rows), watermarks)), added, by))


def _rows(shares: Mapping[Actor, Share]) -> list[tuple[int, ...]]:
    return [(*actor, *latest, *floor) for actor, (latest, floor) in shares.items()]


def _shares(rows: Iterable[Iterable[int]]) -> dict[Actor, Share]:
    shares: dict[Actor, Share] = {}
    for row in rows:
        server, epoch, counter, total, floor_counter, floor_total = map(int, row)
        shares[server, epoch] = Share((counter, total), (floor_counter, floor_total))
    return shares


def write(
    record: bytes | None,
    state: State,
    new: Mapping[bytes, Entry],
    by: int | None,
    lease: EpochLease,
    timestamp: int,
    wall_ms: int,
) -> bytes:
    """Return a record with one new sibling that replaces all siblings of ``record``.

    Args:
        record: The coordinator's record.
        state: The fold of ``record``, without the entries that the write removes or replaces, and with the new expiry.
        new: The entries that the write adds, by name.
        by: The sum of the write's increments, or None if it has none.
        lease: The lease from which the new dot is issued.
        timestamp: The hybrid logical clock value of the write.
        wall_ms: The time of the write.
    """
    value: bytes | None = encode(state, new, by)
    expiry_ms = None if state.expiry_ms == inf else int(state.expiry_ms)
    if not (state.exists or new or by is not None):
        # Floors must outlive a delete, so they are stored in a value that has already expired. Tombstone garbage
        # collection removes such a value like a tombstone.
        value, expiry_ms = (value, wall_ms) if state.shares else (None, None)
    return coordinate(record, None, value, expiry_ms, timestamp, lease, 1, wall_ms)[0]


def encode(state: State, new: Mapping[bytes, Entry], by: int | None) -> bytes:
    """Encode a sibling's value. ``new`` and ``by`` are stored without a dot, and inherit the dot of the sibling."""
    actors: dict[Actor, int] = {}
    entries = [
        (name, actors.setdefault(actor, len(actors)), counter, *entry)
        for (name, (actor, counter)), entry in state.entries.items()
    ]
    added = [(name, *entry) for name, entry in new.items()]
    return VERSION + cbor2.dumps((list(actors), entries, _rows(state.shares), added, by))


def decode(sibling: Sibling) -> State:
    """Decode the state in one sibling. A tombstone holds the empty state.

    Raises:
        ValueError: The value has an unknown version or is malformed.
    """
    if sibling.value is None:
        return State(watermarks=sibling.context.watermarks)
    if not sibling.value.startswith(VERSION):
        raise ValueError(f"typed state version {sibling.value[:1].hex()} is unknown")
    state = State(
        expiry_ms=inf if sibling.expiry_ms is None else sibling.expiry_ms, watermarks=sibling.context.watermarks
    )
    try:
        pairs, entries, shares, added, by = cbor2.loads(sibling.value[1:])
        actors = [(int(server), int(epoch)) for server, epoch in pairs]
        # The concatenations and conversions check the types.
        for name, actor, counter, timestamp, value in entries:
            state.entries[b"" + name, (actors[actor], int(counter))] = Entry(int(timestamp), b"" + value)
        for name, timestamp, value in added:
            state.entries[b"" + name, sibling.dot] = Entry(int(timestamp), b"" + value)
        state.shares = _shares(shares)
        if by is not None:
            actor, counter = sibling.dot
            latest, floor = state.shares.get(actor, Share())
            state.shares[actor] = Share((counter, latest[1] + int(by)), floor)
    except (cbor2.CBORError, TypeError, LookupError, OverflowError) as cause:
        raise ValueError(f"the typed state is malformed: {cause}") from cause
    return state
