"""Turns the writes that a leader has received in one step of the node into Raft log entries."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvbus.consensus.group import Group
from kvbus.core.transaction import TXN
from kvbus.ports.engine import Engine
from kvbus.ports.mode import Limits
from kvbus_modes.cp.frames import LOAD, GroupRequest
from kvbus_modes.cp.raft.entries import Change, Writes, change_of, expiry_of, read_record
from kvbus_modes.cp.raft.receipts import ReceiptKeys
from kvbus_modes.cp.requests.counters import PendingRecords, increment_results, increments
from kvbus_modes.cp.requests.pending import PendingRequest
from kvbus_modes.cp.requests.transactions import evaluate
from kvbus_modes.cp.requests.updates import evaluate_updates

LimitsOf = Callable[[int], Limits]
"""Returns the limits in the keyspace with the given number."""
_MAX_COMBINED_BYTES = 1 << 20
"""The maximum total size of the keys and values in an entry that combines several requests."""


@dataclass(slots=True)
class Proposal:
    """The requests that wait for one entry of ``term``, in the order of the entry's keys.

    ``is_unconditional`` is True if no write expects a revision, so the outcome is known before the entry is applied.
    """

    term: int
    requests: Sequence[PendingRequest]
    is_unconditional: bool = False


class ProposalBuilder:
    """Builds the entries of the groups that this node leads."""

    def __init__(self, engine: Engine, receipt_keys: ReceiptKeys, limits_of: LimitsOf) -> None:
        self._engine, self._receipt_keys, self._limits_of = engine, receipt_keys, limits_of
        # Each group's view of its unapplied entries, with the term and the applied index for which it is valid. Without
        # this cache, every step would decode those entries again.
        self._views: dict[int, tuple[tuple[int, int], PendingRecords]] = {}

    def pending_records(self, group: Group) -> PendingRecords:
        """Return a leader's records as they will be after the last entry of its log.

        Raises:
            CorruptionError: A record on which an unapplied entry depends is corrupt.
        """
        log = group.log
        position = log.term, log.applied_index
        valid_at, view = self._views.get(group.group_id, (None, None))
        if view is None or valid_at != position:
            view = PendingRecords((), position[1] + 1, self._engine.multi_get)
            self._views[group.group_id] = position, view
        if view.next_index <= log.last_index:
            view.add(log.entries(view.next_index, log.last_index))
        return view

    def forget(self, group_id: int) -> None:
        """Discard a group's view. This is required if the entries from :meth:`build` do not stay in the log."""
        self._views.pop(group_id, None)

    def build(
        self, requests: Sequence[PendingRequest], group: Group, time_ms: int
    ) -> tuple[list[bytes], list[Proposal]]:
        """Return the entries to append to the log of ``group``, and a proposal for each.

        This also sets the ``results`` of increments, updates and transactions.

        Raises:
            CorruptionError: A record that determines the content of an entry is corrupt.
        """
        term = group.log.term
        if (change := _combine(requests, time_ms)) is not None:
            return [change.encode()], [Proposal(term, requests, change.is_unconditional)]
        entries: list[bytes] = []
        proposals: list[Proposal] = []
        view: PendingRecords | None = None
        queue = deque(requests)
        while queue:
            sharing = [queue.popleft()]
            kind = sharing[0].group_request.kind
            change = _load_change(sharing[0].group_request, time_ms) if kind == LOAD else _combine(sharing, time_ms)
            if change is None:
                view = view or self.pending_records(group)
                view.add(entries[view.next_index - group.log.last_index - 1 :])
                if kind == TXN:
                    change = self._evaluate_transactions(sharing, queue, view, time_ms)
                else:
                    change = self._evaluate(sharing[0], view, time_ms)
            entries.append(change.encode())
            proposals.append(Proposal(term, sharing, change.is_unconditional))
        return entries, proposals

    def _evaluate(self, request: PendingRequest, view: PendingRecords, time_ms: int) -> Change:
        """Return the change for a write that depends on its key's record."""
        group_request, index = request.group_request, view.next_index
        if group_request.kind == "keep_ttl":
            return _keep_ttl_change(group_request, view, time_ms)
        if group_request.kind == "update":
            max_bytes = self._limits_of(group_request.space).collection_bytes
            change, request.results = evaluate_updates(
                group_request, view, self._receipt_keys, index, time_ms, max_bytes
            )
            return change
        change, numbers = increments(group_request, view, self._receipt_keys, time_ms)
        request.results = increment_results(change, numbers, index)
        return change

    def _evaluate_transactions(
        self, sharing: list[PendingRequest], queue: deque[PendingRequest], view: PendingRecords, time_ms: int
    ) -> Change:
        """Return the change for the transaction in ``sharing``. Move those from ``queue`` that can share its entry."""
        combined: Writes = {}
        size_bytes = 0
        while True:
            request = sharing[-1]
            max_bytes = self._limits_of(request.group_request.space).transaction_bytes
            writes, request.results = evaluate(
                request.group_request, view, self._receipt_keys, view.next_index, time_ms, max_bytes
            )
            view.add_writes(writes)
            combined |= writes
            if not queue or (following := queue[0].group_request).kind != TXN:
                break
            size_bytes = (size_bytes or _size_bytes(request.group_request)) + _size_bytes(following)
            if size_bytes > _MAX_COMBINED_BYTES or not combined.keys().isdisjoint(following.keys[:-1]):
                break
            sharing.append(queue.popleft())
        view.end_entry()
        return change_of(combined, time_ms)


def _size_bytes(request: GroupRequest) -> int:
    return sum(map(len, request.keys)) + sum(map(len, filter(None, request.values)))


def _load_change(request: GroupRequest, time_ms: int) -> Change:
    expiries = [int.from_bytes(each or b"", "little") for each in request.expected]
    earliest_ms = min(filter(None, expiries), default=0)
    unconditional = [None] * len(expiries)
    return Change(
        request.keys, request.values, unconditional, time_ms, earliest_ms, False, expiries * bool(earliest_ms)
    )


def _keep_ttl_change(request: GroupRequest, pending_records: PendingRecords, time_ms: int) -> Change:
    """Return the change for a ``keep_ttl`` write.

    The change is an ordinary write. It carries the expiry time that the key will have just before the entry is applied.
    """
    (record,) = pending_records.get_records(request.keys)
    expires_at_ms = time_ms + request.ttl_ms if request.ttl_ms else 0
    if record and read_record(record, time_ms)[0]:
        expires_at_ms = expiry_of(record)
    return Change(request.keys, request.values, request.expected, time_ms, expires_at_ms)


def _combine(requests: Sequence[PendingRequest], time_ms: int) -> Change | None:
    """Combine requests into one change.

    Return None unless they are all puts or all touches, with one TTL. Also return None if a key is repeated or the
    change would be too large.
    """
    kind, ttl_ms = requests[0].group_request.kind, requests[0].group_request.ttl_ms
    if kind not in ("put", "touch"):
        return None
    keys: list[bytes] = []
    values: list[bytes | None] = []
    expected: list[bytes | None] = []
    for request in requests:
        group_request = request.group_request
        if group_request.kind != kind or group_request.ttl_ms != ttl_ms:
            return None
        keys += group_request.keys
        values += group_request.values
        expected += group_request.expected
    if len(requests) > 1 and (
        len(set(keys)) < len(keys) or sum(map(len, filter(None, keys + values))) > _MAX_COMBINED_BYTES
    ):
        return None
    return Change(keys, values, expected, time_ms, time_ms + ttl_ms if ttl_ms else 0, kind == "touch")
