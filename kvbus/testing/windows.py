"""Preprocessing for the linearizability search, which narrows the time windows of one key's operations.

An *entry* is one operation (see register.py). Its *window* lasts from its call to its return. Both are given as
*ranks*, which are positions in the time order of all the key's calls and returns.

Each rule narrows an entry's window or drops an entry. No rule changes whether a legal order exists. If a window becomes
empty, the history is not linearizable.

Rule 1, *unique writer*: If a get returned ``v`` and only one entry can have written ``v``, the get observed that write.
The write was therefore applied, even if its outcome is unknown. It took effect before the get returned, and the get
took effect after the write was called. If either operation returned a revision, both have that revision. The same
reasoning applies to a get that returned the revision of a known write.

Rule 2, *monotonic revisions*: An operation with a lower revision precedes one with a higher revision. A write precedes
the operations that observed its revision.

Rule 3, *zones*: A write and the gets that observed it occupy one contiguous span of the key's history. If the earliest
return in this group precedes the latest call, the span includes the whole interval from that return to that call. This
interval is a *zone*. All other writes, and all gets of other values, are before or after the zone. Two zones cannot
overlap.

Rule 4, *unobserved writes*: A write is unobserved if two conditions hold. Its value was never read, and no cas
(successful or conflicting) can depend on its revision or on the key's existence. In a legal order, such a write is last
or is followed by an unconditional write. It can therefore be dropped if its outcome is unknown. If it was acknowledged,
it is marked ``idle`` (see wgl.py), unless its revision or its cas condition fixes its position.

Rule 5, *unread values*: Values that were never read are indistinguishable, so they are treated as one value.

Source for 3: P. B. Gibbons and E. Korach, "Testing Shared Memories" (SIAM J. Comput. 26, 1997).
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from kvbus.testing.register import OPEN, Entry

# Each rule can enable the others, so the rules run for several rounds. Any violation that a fourth round would find is
# left to the search.
_ROUNDS = 3


class Windows(NamedTuple):
    """The input of the search: the required entries and the optional entries, both in call order."""

    required: list[Entry]
    optional: list[Entry]


class Zone(NamedTuple):
    """An interval of ranks, from ``first`` to ``last``, during which the key holds the value of ``writer``."""

    first: int
    last: int
    writer: Entry


class _Impossible(Exception):
    """No order is legal."""


def windows(all_entries: Sequence[Entry]) -> Windows | None:
    """Narrow the windows of one key's entries in place. Return None if that proves that no order is legal."""
    try:
        return _narrowed(all_entries)
    except _Impossible:
        return None


def _narrowed(all_entries: Sequence[Entry]) -> Windows:
    readers = _Readers(all_entries)
    required = [entry for entry in all_entries if entry.required]
    optional = _observable([entry for entry in all_entries if not entry.required], required)
    for _ in range(_ROUNDS):
        before = [(entry.call, entry.ret) for entry in required]
        readers.narrow()
        _order_by_revision(required)
        _keep_out_of_zones([*required, *optional], readers)
        if any(entry.call > entry.ret for entry in required):
            raise _Impossible
        if before == [(entry.call, entry.ret) for entry in required]:
            break
    required.sort(key=lambda entry: (entry.call, entry.ret))
    optional.sort(key=lambda entry: entry.call)
    return Windows(required, optional)


class _Readers:
    """Rule 1: the mapping from gets to the writes that they must have observed."""

    def __init__(self, all_entries: Sequence[Entry]) -> None:
        self._by_value: dict[str | None, list[Entry]] = {}
        self._by_rev: dict[int, Entry] = {}
        self.writer_of: dict[Entry, Entry] = {}
        for entry in all_entries:
            if entry.writes:
                self._by_value.setdefault(entry.value, []).append(entry)
                if entry.rev:
                    self._by_rev[entry.rev] = entry
        gets = [entry for entry in all_entries if entry.is_get]
        for get in gets:
            if get.read_value is not None:
                self._find_only_writer(get)
        self.groups: dict[Entry, list[Entry]] = {}
        for get in gets:
            writer = self._by_rev.get(get.seen) or self.writer_of.get(get)
            if writer is not None:
                self._join(writer, get)

    def _find_only_writer(self, get: Entry) -> None:
        writers = self._by_value.get(get.read_value, [])
        if not writers:
            raise _Impossible
        if len(writers) > 1:
            return
        writer = writers[0]
        writer.required = True
        self.writer_of[get] = writer
        if get.seen and not writer.rev:
            if get.seen in self._by_rev:
                raise _Impossible
            writer.rev = get.seen
            self._by_rev[get.seen] = writer

    def _join(self, writer: Entry, get: Entry) -> None:
        if writer.value != get.read_value or (get.seen and writer.rev and get.seen != writer.rev):
            raise _Impossible
        get.seen = writer.rev
        self.writer_of[get] = writer
        self.groups.setdefault(writer, []).append(get)

    def narrow(self) -> None:
        """Narrow the windows of each write and of the gets that observed it.

        The write takes effect before any of these gets returns. Each get takes effect after the write was called.
        """
        for writer, gets in self.groups.items():
            writer.ret = min(each.ret for each in (writer, *gets))
            for get in gets:
                get.call = max(get.call, writer.call)

    def zones(self) -> list[Zone]:
        """Return the zones in order (rule 3)."""
        zones: list[Zone] = []
        for writer, gets in self.groups.items():
            first = min(each.ret for each in (writer, *gets))
            last = max(each.call for each in (writer, *gets))
            if first < last:
                zones.append(Zone(first, last, writer))
        zones.sort(key=lambda zone: zone.first)
        if any(later.first < earlier.last for earlier, later in pairwise(zones)):
            raise _Impossible
        return zones


def _order_by_revision(required: list[Entry]) -> None:
    """Apply rule 2: order writes by revision, and place other entries after the write that they observed."""
    ranked = sorted((each for each in required if each.rev or each.seen), key=_revision_order)
    groups = [list(group) for _, group in groupby(ranked, key=_revision_order)]
    latest_call = -1
    for group in groups:
        bound = max(entry.call for entry in group)
        for entry in group:
            entry.call = max(entry.call, latest_call)
        latest_call = max(latest_call, bound)
    first_return = OPEN
    for group in reversed(groups):
        bound = min(entry.ret for entry in group)
        for entry in group:
            entry.ret = min(entry.ret, first_return)
        first_return = min(first_return, bound)


def _revision_order(entry: Entry) -> tuple[int, bool]:
    return (entry.rev, False) if entry.rev else (entry.seen, True)


def _keep_out_of_zones(all_entries: list[Entry], readers: _Readers) -> None:
    """Apply rule 3: move each window out of the zones in which its entry cannot take effect."""
    zones = readers.zones()
    firsts = [zone.first for zone in zones]
    for entry in all_entries:
        zone = _zone_around(entry.call, zones, firsts)
        if zone is not None and _is_excluded_from_zone(entry, zone.writer, readers):
            entry.call = zone.last
        zone = _zone_around(entry.ret, zones, firsts)
        if zone is not None and _is_excluded_from_zone(entry, zone.writer, readers):
            entry.ret = zone.first


def _zone_around(rank: int, zones: list[Zone], firsts: list[int]) -> Zone | None:
    position = bisect_right(firsts, rank) - 1
    if position < 0 or not zones[position].first < rank < zones[position].last:
        return None
    return zones[position]


def _is_excluded_from_zone(entry: Entry, writer: Entry, readers: _Readers) -> bool:
    if entry.writes:
        return entry is not writer
    if not entry.is_get:
        return False
    return readers.writer_of.get(entry) not in (None, writer) or entry.read_value != writer.value


def _observable(optional: list[Entry], required: list[Entry]) -> list[Entry]:
    """Apply rules 4 and 5: mark idle required writes, and return the unknown writes that may have been observed."""
    written = {entry.rev for entry in required if entry.writes and entry.rev}
    read = {entry.read_value for entry in required if entry.is_get}
    # An entry that observed the revision of a required write depends only on that write.
    dependent = [entry for entry in (*required, *optional) if not entry.is_get and entry.seen not in written]
    on_presence = any(entry.exists or entry.conflict >= 0 for entry in dependent)
    on_absence = any((entry.reads and entry.read_value is None) or entry.conflict >= 0 for entry in dependent)

    def matters(write: Entry) -> bool:
        return write.value in read or (on_absence if write.value is None else on_presence)

    for entry in required:
        entry.idle = entry.blind and not entry.rev and not matters(entry)
    observable = [entry for entry in optional if matters(entry)]
    unread = [entry for entry in (*required, *observable) if entry.value is not None and entry.value not in read]
    for entry in unread:
        entry.value = unread[0].value
    return observable
