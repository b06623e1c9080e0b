"""Atomic increments. The leader computes the new value and proposes it as an ordinary write.

The leader computes the value from the applied data and from all earlier entries in its log, even uncommitted ones. This
is safe because a leader never changes its own log. The new entry either commits after exactly those entries or does not
commit at all.

An increment with an id (``once``) is idempotent. Its entry also writes a *receipt*, which is a record that stores the
result for deduplication. (It is unrelated to the receipt that a client can request.) A retry within an hour receives
the value stored in the receipt. Leaders remove receipts that are older than two hours.
:mod:`kvbus_modes.cp.raft.receipt_keys` describes their keys.

An entry has one expiry time for all its keys, so a receipt is stored with the expiry time of its counter. That time
means nothing for the receipt: lookups ignore it, and the removal of expired records skips receipts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain, islice
from struct import pack

from kvbus.core.typed.writes import incremented
from kvbus.errors import BadRequest, ClientError, CorruptionError
from kvbus.ports.engine import Engine
from kvbus.ports.engine_ranges import iterate
from kvbus_modes.cp.frames import Answer, Found, GroupRequest
from kvbus_modes.cp.raft.entries import Change, apply, expiry_of, read_record
from kvbus_modes.cp.raft.receipt_keys import HOUR_MS, ReceiptKeys

Find = Callable[[Sequence[bytes]], Sequence[bytes | None]]
Numbers = list[bytes | ClientError]
"""The result of each increment in a request: the new value as text, or an error."""

_BEFORE_ANY_EXPIRY_MS = 0
_REMOVAL_BATCH_KEYS = 500


class PendingRecords:
    """A view of a group's records as they will be after ``entries``, which start at index ``first``, are applied."""

    def __init__(self, entries: Sequence[bytes], first: int, find: Find) -> None:
        self._find = find
        self._next = first
        self._records: dict[bytes, bytes] = {}
        self.add(entries)

    def add(self, entries: Sequence[bytes]) -> None:
        """Extend the view with entries that are about to be appended."""
        self._records |= apply(entries, self._next, self.find).records
        self._next += len(entries)

    def find(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the records at ``keys``."""
        others = [key for key in keys if key not in self._records]
        found = dict(zip(others, self._find(others), strict=True)) if others else {}
        return [self._records[key] if key in self._records else found[key] for key in keys]


def increments(
    request: GroupRequest, ahead: PendingRecords, receipt_keys: ReceiptKeys, time_ms: int
) -> tuple[Change, Numbers]:
    """Return one entry for all increments of one key, and the result of each increment."""
    key = request.keys[0]
    receipts = [
        [] if increment_id is None else receipt_keys.candidates(key, increment_id, time_ms)
        for increment_id in request.expected
    ]
    names = [name for each in receipts for name in each]
    record, *stored_receipts = ahead.find([key, *names])
    known = {name: read_receipt(found)[1] for name, found in zip(names, stored_receipts, strict=True)}
    revision, values = read_record(record, time_ms)
    numbers: Numbers = []
    written: dict[bytes, bytes] = {}
    for delta, own in zip(request.values, receipts, strict=True):
        if done := next((known[name] for name in own if known[name]), None):
            numbers.append(done[0])
            continue
        number = _sum(values[0] if values else b"0", delta or b"1")
        numbers.append(number)
        if isinstance(number, bytes):
            values = [number]
            written[key] = number
            if own:
                written[own[0]], known[own[0]] = number, [number]
    expires_at_ms = time_ms + request.ttl_ms if request.ttl_ms else 0
    if record and revision:
        expires_at_ms = expiry_of(record)
    return Change([*written], [*written.values()], [None] * len(written), time_ms, expires_at_ms), numbers


def increment_answers(change: Change, numbers: Numbers, index: int) -> list[Answer]:
    """Return the results of the increments whose entry ``change`` has the log index ``index``.

    Only the increment that returns the stored value gets the entry's revision, and the others get 0. Otherwise a
    ``cas`` with the revision of an earlier increment would overwrite the later ones.
    """
    last = max((at for at, number in enumerate(numbers) if change.values and number == change.values[0]), default=None)
    return [
        number if isinstance(number, ClientError) else (index if last in (at, None) else 0, [number])
        for at, number in enumerate(numbers)
    ]


class Receipts:
    """Finds obsolete receipts. A leader scans for them once an hour, one group at a time.

    The callback ``heads`` returns the prefixes of a group's user keys.
    """

    def __init__(self, engine: Engine, heads: Callable[[int], Sequence[bytes]], receipt_keys: ReceiptKeys) -> None:
        self._engine, self._heads, self._receipt_keys = engine, heads, receipt_keys
        # The hour in which each group was last scanned.
        self._hours: dict[int, int] = {}
        # The key at which each unfinished scan continues. Skipping the removed receipts again would be slow.
        self._resume_at: dict[int, bytes] = {}
        # The time at which the scans first found more receipts than one step removes, or None once they have finished.
        self._behind_since_ms: int | None = None

    @property
    def is_scanning(self) -> bool:
        """Whether the scans have left obsolete receipts for the next step."""
        return self._behind_since_ms is not None

    def lag_ms(self, wall_ms: int) -> int:
        """Return how long the remaining obsolete receipts have waited for their removal."""
        return 0 if self._behind_since_ms is None else max(0, wall_ms - self._behind_since_ms)

    def find_obsolete(self, led: Sequence[int], wall_ms: int) -> tuple[int, list[bytes]]:
        """Return one of the groups in ``led`` and the keys of obsolete receipts in it."""
        hour = wall_ms // HOUR_MS
        group = next((each for each in led if self._hours.get(each) != hour), None)
        if group is None:
            self._behind_since_ms = None
            return 0, []
        end = pack(">I", max(0, hour - 1))
        start = self._resume_at.pop(group, b"")
        prefixes = sorted(prefix for head in self._heads(group) for prefix in self._receipt_keys.prefixes(head))
        found = chain.from_iterable(iterate(self._engine, max(start, prefix), prefix + end) for prefix in prefixes)
        try:
            keys = [key for key, _ in islice(found, _REMOVAL_BATCH_KEYS)]
        except CorruptionError:
            # A corrupt leader transfers its leadership, so leave these receipts for the next leader to remove.
            keys = []
        if len(keys) < _REMOVAL_BATCH_KEYS:
            self._hours[group] = hour
        else:
            self._resume_at[group] = keys[-1] + b"\0"
            self._behind_since_ms = self._behind_since_ms or wall_ms
        return group, keys


def read_receipt(record: bytes | None) -> Found:
    """Return a receipt's revision and values, regardless of its expiry time."""
    return read_record(record, _BEFORE_ANY_EXPIRY_MS)


def _sum(number: bytes, delta: bytes) -> bytes | ClientError:
    try:
        return b"%d" % incremented(number, int(delta))
    except BadRequest as error:
        return error.as_answer()
