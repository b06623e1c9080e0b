"""Dots and causal contexts. A dot identifies a write, and a context is the set of writes that a write has seen.

A context is an *exact* set of dots. It consists of a version vector and of single dots. For each actor (see below),
the vector includes all dots from 1 up to some counter. A dot that follows a gap is stored as a single dot. A plain
version vector would also include the dots in the gap, so a put would silently delete siblings that its client never
saw.

A dot consists of an *actor* and a counter. An actor is a node (*server*) together with one of its *version epochs*. A
node begins a new epoch whenever it cannot be sure which counters it has used, so no dot is issued twice. Version epochs
are unrelated to topology epochs.

A vector entry with the counter ``MAX_COUNTER`` is a *watermark*. It stands for all dots of its actor and of the earlier
epochs of the same server. :mod:`pruning` replaces the entries of old actors with one watermark for each server.
Clients receive a watermark in another form (see :mod:`seals`).

Source: RECORD.md, "Context"; Preguiça et al., "Dotted Version Vectors" (2010).
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import pairwise
from struct import Struct

type Actor = tuple[int, int]
"""(server short id u32, version epoch u64): one uninterrupted series of writes that one node coordinates."""

type Dot = tuple[Actor, int]
"""(actor, counter u64): the identifier of one write. Counters start at 1."""

ENTRY = Struct("<IQQ")
ENTRY_BYTES = ENTRY.size
ACTOR_BYTES = 12
VERSION = 1
MAX_ENTRIES = 0xFFFF
"""The most entries that the decoder accepts. Contexts that are not forged are far smaller."""
MAX_COUNTER = 0xFFFF_FFFF_FFFF_FFFF
"""The counter of a watermark."""

VECTOR_OF_ONE = b"\x01\x01\x00\x00\x00"
"""The header of a context that consists of one vector entry."""
SINGLE_DOT = b"\x01\x00\x00\x00\x00"
"""The header of a context that consists only of single dots."""

_HEAD = Struct("<BI")
_HEAD_BYTES = _HEAD.size
_counter_at = Struct("<Q").unpack_from
_actor_at = Struct("<IQ").unpack_from
_WATERMARK = MAX_COUNTER.to_bytes(8, "little")

type _Events = tuple[int, tuple[int, ...]]
_NO_EVENTS: _Events = (0, ())
_ALL_EVENTS: _Events = (MAX_COUNTER, ())

type Watermarks = dict[int, int]
"""Maps a server to the epoch of its watermark."""


class Context:
    """An immutable, exact set of dots. ``EMPTY`` is the empty set."""

    __slots__ = ("events", "watermarks")

    def __init__(self, events: dict[Actor, _Events]) -> None:
        # Maps each actor to (upto, singles), which stands for the counters 1 … upto plus the counters in singles. The
        # singles ascend, and the first is at least upto + 2. No entry is (0, ()). The caller must uphold this invariant
        # and must not change ``events`` afterwards. Other modules start from EMPTY or from bytes.
        self.events = events
        self.watermarks: Watermarks = {}
        if _ALL_EVENTS in events.values():
            self.watermarks = dict(
                sorted(actor for actor, actor_events in events.items() if actor_events == _ALL_EVENTS)
            )

    @staticmethod
    def from_bytes(data: bytes) -> Context:
        """Decode ``data`` strictly, in time linear in its length.

        Raises:
            ValueError: The bytes are not the canonical encoding of a context.
        """
        return _decode(data) if data else EMPTY

    def to_bytes(self) -> bytes:
        """Return the canonical encoding, in which equal contexts have equal bytes and the empty context is ``b""``."""
        if not self.events:
            return b""
        vector: list[bytes] = []
        singles: list[bytes] = []
        for actor, (upto, extra) in sorted(self.events.items()):
            if upto:
                vector.append(ENTRY.pack(*actor, upto))
            for counter in extra:
                singles.append(ENTRY.pack(*actor, counter))
        return _HEAD.pack(VERSION, len(vector)) + b"".join(vector + singles)

    def contains(self, dot: Dot) -> bool:
        actor, counter = dot
        upto, extra = self.events.get(actor, _NO_EVENTS)
        if counter <= upto or (self.watermarks and is_below(actor, self.watermarks)):
            return True
        position = bisect_left(extra, counter)
        return position < len(extra) and extra[position] == counter

    def join(self, other: Context) -> Context:
        """Return the union of the two sets."""
        return join_all((self, other))

    def with_dot(self, dot: Dot) -> Context:
        """Return the set with ``dot`` added. The dot is folded into the vector only if it is contiguous with it."""
        return join_all((self,), (dot,))

    def below(self, watermarks: Watermarks) -> Context:
        """Return the entries that ``watermarks`` would replace."""
        return Context(
            {actor: actor_events for actor, actor_events in self.events.items() if is_below(actor, watermarks)}
        )

    def with_watermarks(self, watermarks: Watermarks) -> Context:
        """Return the set with all dots up to ``watermarks`` added."""
        return self.join(Context(dict.fromkeys(watermarks.items(), _ALL_EVENTS)))

    def latest(self) -> Iterator[Dot]:
        """Yield for each actor the dot with its largest counter, in no particular order."""
        for actor, (upto, extra) in self.events.items():
            yield actor, extra[-1] if extra else upto

    def clock(self) -> dict[int, int]:
        """Map each server to the number of its writes in the set, summed over epochs.

        Servers are in ascending order. The writes that a watermark stands for are not counted.

        This is the vector clock that the Dynamo paper writes as ``D([Sx, 2], [Sy, 1])``.
        """
        events: dict[int, int] = {}
        for (server, _), (upto, extra) in sorted(self.events.items()):
            events[server] = events.get(server, 0) + (0 if upto == MAX_COUNTER else upto + len(extra))
        return events

    def dots(self) -> list[tuple[Actor, int, int]]:
        """Return each range of dots as (actor, first counter, last counter), in ascending order, for debug output.

        Watermarks are left out.
        """
        runs: list[tuple[Actor, int, int]] = []
        for actor, (upto, extra) in self.events.items():
            if 0 < upto < MAX_COUNTER:
                runs.append((actor, 1, upto))
            runs.extend((actor, counter, counter) for counter in extra)
        return sorted(runs)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Context) and self.events == other.events

    def __hash__(self) -> int:
        return hash(self.to_bytes())

    def __repr__(self) -> str:
        return f"Context({self.dots()}, {self.watermarks})" if self.watermarks else f"Context({self.dots()})"


EMPTY = Context({})


def is_below(actor: Actor, watermarks: Watermarks) -> bool:
    """Return whether one of ``watermarks`` stands for the dots of ``actor``."""
    return actor[1] <= watermarks.get(actor[0], -1)


def join_all(contexts: Iterable[Context], dots: Iterable[Dot] = ()) -> Context:
    """Return the union of all ``contexts`` and all ``dots``, without the entries that a watermark makes redundant."""
    events: dict[Actor, _Events] = {}
    for context in contexts:
        if not events:
            events = dict(context.events)
            continue
        for actor, other_events in context.events.items():
            ours = events.get(actor)
            if ours is None:
                events[actor] = other_events
            elif ours[1] or other_events[1]:
                events[actor] = _folded(max(ours[0], other_events[0]), ours[1] + other_events[1])
            elif other_events[0] > ours[0]:
                events[actor] = other_events
    for actor, counter in dots:
        upto, extra = events.get(actor, _NO_EVENTS)
        if extra or counter > upto + 1:
            events[actor] = _folded(upto, (*extra, counter))
        elif counter == upto + 1:
            events[actor] = (counter, ())
    joined = Context(events)
    if watermarks := joined.watermarks:
        for actor in [actor for actor in events if actor[1] < watermarks.get(actor[0], 0)]:
            del events[actor]
    return joined


def covers(data: bytes, start: int, end: int, actor: bytes, counter: int) -> bool:
    """Return whether the encoded context ``data[start:end]`` contains the dot, without decoding the context.

    ``actor`` is the first 12 bytes of the dot's entry. The context must be well-formed and may be empty. This is
    equivalent to ``Context.from_bytes(data[start:end]).contains(dot)`` and about five times as fast.
    """
    first = start + _HEAD_BYTES
    position = data.find(actor, first, end)
    while position >= 0:
        if (position - first) % ENTRY_BYTES:
            position = data.find(actor, position + 1, end)
            continue
        (known,) = _counter_at(data, position + ACTOR_BYTES)
        if counter == known:
            return True
        if counter < known and (position - first) // ENTRY_BYTES < _HEAD.unpack_from(data, start)[1]:
            return True
        position = data.find(actor, position + ENTRY_BYTES, end)
    position = data.find(_WATERMARK, first + ACTOR_BYTES, end)
    while position >= 0:
        index, offset = divmod(position - first, ENTRY_BYTES)
        if offset == ACTOR_BYTES and data.startswith(actor[:4], position - ACTOR_BYTES):
            is_in_vector = index < _HEAD.unpack_from(data, start)[1]
            if is_in_vector and _actor_at(actor) <= _actor_at(data, position - ACTOR_BYTES):
                return True
        position = data.find(_WATERMARK, position + 1, end)
    return False


def _folded(upto: int, counters: Iterable[int]) -> _Events:
    """Return the events 1 … ``upto`` and ``counters`` (any order, repeats allowed) in canonical form."""
    rest: list[int] = []
    for counter in sorted(counters):
        if counter == upto + 1:
            upto = counter
        elif counter > upto and (not rest or rest[-1] != counter):
            rest.append(counter)
    return upto, tuple(rest)


def _decode(data: bytes) -> Context:
    size = len(data) - _HEAD_BYTES
    if size < ENTRY_BYTES or size % ENTRY_BYTES or size > MAX_ENTRIES * ENTRY_BYTES:
        raise ValueError(f"a context of {len(data)} bytes does not consist of 1 to {MAX_ENTRIES} whole entries")
    version, vector_count = _HEAD.unpack_from(data)
    if version != VERSION:
        raise ValueError(f"context version {version} is unknown")
    entries = list(ENTRY.iter_unpack(data[_HEAD_BYTES:]))
    if vector_count > len(entries):
        raise ValueError(f"a context of {len(entries)} entries cannot have {vector_count} in its vector")
    events: dict[Actor, _Events] = {}
    last: Actor = (-1, 0)
    for server, epoch, counter in entries[:vector_count]:
        actor = (server, epoch)
        if actor <= last or not counter:
            raise ValueError("the context's vector is not canonical: actors must ascend and counters start at 1")
        events[actor] = (counter, ())
        last = actor
    if vector_count < len(entries):
        _add_singles(events, entries[vector_count:])
    return Context(events)


def _add_singles(events: dict[Actor, _Events], singles: list[tuple[int, int, int]]) -> None:
    if any(later <= earlier for earlier, later in pairwise(singles)):
        raise ValueError("the context's single dots are not canonical: they must ascend")
    by_actor: dict[Actor, list[int]] = {}
    for server, epoch, counter in singles:
        by_actor.setdefault((server, epoch), []).append(counter)
    for actor, counters in by_actor.items():
        upto, _ = events.get(actor, _NO_EVENTS)
        if counters[0] <= upto + 1:
            raise ValueError("the context is not canonical: a single dot lies in or next to its actor's vector")
        events[actor] = (upto, tuple(counters))
