"""Splits each client request (a *call*) by Raft group, and builds its reply from the groups' results.

The operations arrive in *columns*: batches of one kind of operation, stored as parallel lists.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import cast

from kvbus.core.keyspace import Keyspace, partition_of_key
from kvbus.core.locator import Locator
from kvbus.core.metrics import Metrics
from kvbus.core.request import DEADLINE_SHARE, Receipt, RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.transaction import TXN, TransactionCall
from kvbus.core.typed.writes import MAX_ENCODED_BYTES, Result
from kvbus.core.types import NodeIndex
from kvbus.errors import ClientError, Conflict
from kvbus.ports.mode import Limits
from kvbus_modes.cp.frames import WITH_TTL, Answer, Found, GroupRequest, NotLeader
from kvbus_modes.cp.requests import transactions
from kvbus_modes.cp.requests.revisions import answer_with_base, expected_indexes, found_with_base

MODE = "cp"
OPERATIONS: Mapping[str, frozenset[str]] = {
    "get": frozenset({"stale", "receipt"}),
    "put": frozenset({"ttl_ms", "receipt"}),
    "delete": frozenset({"receipt"}),
    "cas": frozenset({"rev", "ttl_ms", "keep_ttl", "receipt"}),
    "touch": frozenset({"rev", "ttl_ms", "receipt"}),
    "incr": frozenset({"by", "once", "ttl_ms", "receipt"}),
    TXN: frozenset({"expect", "put", "delete", "get", "once", "ttl_ms"}),
    "scan": frozenset({"stale"}),
    "watch": frozenset(),
}
TYPED_OPERATIONS: Mapping[str, frozenset[str]] = {
    **OPERATIONS,
    "get": OPERATIONS["get"] | {"any_type"},
    "update": frozenset({"add", "remove", "fields", "ttl_ms", "receipt"}),
}
_WITH_RESULTS = ("incr", "update", "touch", TXN)
_PART_BYTES = 4 << 20
"""The maximum total size of the keys and values in one entry, or in the response to one read."""


def split_operations(
    columns: RequestColumns, locator: Locator, group_of: Sequence[int], limits: Limits
) -> Iterator[tuple[RequestColumns, GroupRequest]]:
    """Split operations into one request per Raft group. ``group_of`` maps partitions to groups.

    Repeated writes to a key go into separate requests, because a log entry can write a key only once. The requests
    preserve the order of the writes to each key.
    """
    if columns.kind == TXN:
        yield from _transactions(columns, locator, group_of)
        return
    engine_keys = locator.engine_keys(columns.keys)
    if columns.kind in ("incr", "update"):
        yield from _increments(columns, engine_keys, locator, group_of)
        return
    most = max(1, _PART_BYTES // (limits.key_bytes + limits.value_bytes + MAX_ENCODED_BYTES * locator.keyspace.typed))
    space, options = locator.keyspace.space, columns.options
    kind = columns.kind if columns.kind in ("get", "touch") else "put"
    if options.keep_ttl:
        # An entry has one expiry time, so each key needs its own entry.
        kind, most = "keep_ttl", 1
    deadline_ms, ttl_ms = int(options.deadline_ms * DEADLINE_SHARE), options.ttl_ms or 0
    shares: Iterable[tuple[int, list[int]]] = by_group(engine_keys, group_of).items()
    if kind == "put" and len(set(engine_keys)) < len(engine_keys):
        shares = [(group, distinct) for group, places in shares for distinct in _each_key_once(places, engine_keys)]
    if len(engine_keys) > most:
        shares = [(group, places[at : at + most]) for group, places in shares for at in range(0, len(places), most)]
    for group, places in shares:
        part = columns if len(places) == len(engine_keys) else columns.select(places)
        keys, expected = [engine_keys[at] for at in places], part.contexts or [None] * len(places)
        if part.contexts and locator.keyspace.rev_base:
            expected = expected_indexes(expected, locator.keyspace.rev_base)
        values = part.values or [WITH_TTL if options.with_ttl else None] * len(places)
        yield part, GroupRequest(kind, space, group, keys, values, expected, deadline_ms, False, ttl_ms)


def by_group(engine_keys: Sequence[bytes], group_of: Sequence[int]) -> dict[int, list[int]]:
    """Return the positions in ``engine_keys`` of each Raft group's keys."""
    places: defaultdict[int, list[int]] = defaultdict(list)
    for at, key in enumerate(engine_keys):
        places[group_of[partition_of_key(key)]].append(at)
    return places


def _each_key_once(places: Sequence[int], keys: Sequence[bytes]) -> Iterable[list[int]]:
    """Split positions into rounds: each key's first write, each key's second write, and so on."""
    times: dict[bytes, int] = {}
    found: defaultdict[int, list[int]] = defaultdict(list)
    for at in places:
        time = times[keys[at]] = times.get(keys[at], 0) + 1
        found[time].append(at)
    return found.values()


def _increments(
    columns: RequestColumns, engine_keys: Sequence[bytes], locator: Locator, group_of: Sequence[int]
) -> Iterator[tuple[RequestColumns, GroupRequest]]:
    """Split increments or edits by key. Those of one key form one entry, regardless of the number of clients."""
    kind = "update" if locator.keyspace.typed else "incr"
    places: dict[bytes, list[int]] = {}
    for index, key in enumerate(engine_keys):
        places.setdefault(key, []).append(index)
    shares: Iterable[tuple[bytes, list[int]]] = places.items()
    if columns.kind == "update":
        most = _PART_BYTES // MAX_ENCODED_BYTES
        shares = [(key, indices[at : at + most]) for key, indices in shares for at in range(0, len(indices), most)]
    for key, indices in shares:
        part, group = columns.select(indices), group_of[partition_of_key(key)]
        deadline_ms, ttl_ms = int(columns.options.deadline_ms * DEADLINE_SHARE), columns.options.ttl_ms or 0
        keys = [key] * len(indices)
        yield (
            part,
            GroupRequest(
                kind, locator.keyspace.space, group, keys, part.values, part.contexts, deadline_ms, ttl_ms=ttl_ms
            ),
        )


def _transactions(
    columns: RequestColumns, locator: Locator, group_of: Sequence[int]
) -> Iterator[tuple[RequestColumns, GroupRequest]]:
    """Yield one request for each transaction."""
    keyspace, deadline_ms = locator.keyspace, int(columns.options.deadline_ms * DEADLINE_SHARE)
    for at, call in enumerate(cast("list[TransactionCall]", columns.calls)):
        engine_keys = locator.engine_keys(call.transaction.keys)
        keys, values, expected = transactions.request_rows(call.transaction, keyspace, engine_keys)
        if keyspace.rev_base:
            expected = expected_indexes(expected, keyspace.rev_base)
        group = group_of[partition_of_key(keys[0])]
        yield columns.select([at]), GroupRequest(TXN, keyspace.space, group, keys, values, expected, deadline_ms)


class Calls:
    """Completes client operations. ``pending`` counts all operations in flight, and ``puts_in_flight`` the puts."""

    def __init__(self, me: NodeIndex, topology: Topology, metrics: Metrics, keyspaces: Mapping[str, Keyspace]) -> None:
        self._keyspaces = keyspaces
        self._name = topology.members[me].name
        self._topology = topology
        self._metrics = metrics
        self.pending = self.puts_in_flight = 0

    def answer(
        self,
        columns: RequestColumns,
        group: int,
        begun: float,
        answers: Sequence[Answer] | NotLeader,
        term: int,
        now: float,
        out: Effects,
    ) -> None:
        """Deliver the result of each operation in ``columns``."""
        found = cast("Sequence[Answer]", answers)
        if columns.kind == "put":
            self.puts_in_flight -= len(found)
        is_plain = not (columns.options.receipt or columns.options.with_ttl or columns.kind in _WITH_RESULTS)
        if is_plain and {*map(type, found)} == {tuple}:
            self.succeed(columns, cast("Sequence[Found]", found), now - begun, out)
            return
        self.pending -= len(columns.calls)
        receipt = self._receipt(group, found, term) if columns.options.receipt else None
        if base := self._rev_base(columns):
            found = [answer_with_base(answer, base) for answer in found]
        if columns.kind == TXN:
            self._answer_transactions(columns, found, now - begun, out)
            return
        is_read, done = columns.kind == "get", 0
        for call, slot, answer in zip(columns.calls, columns.slots, found, strict=True):
            if columns.kind == "touch" and (isinstance(answer, Conflict) or not isinstance(answer, ClientError)):
                done += 1
                call.fields = {"touched": not isinstance(answer, Conflict)}
                is_complete = call.settle(slot, None)
            elif isinstance(answer, ClientError):
                is_complete = call.refuse(slot, answer)
                self._metrics.requests(columns.kind, MODE, answer.code).observe(now - begun)
                if answer.code in ("no_quorum", "timeout"):
                    self._metrics.quorum_failed(answer.code, 1)
            else:
                done += 1
                revision: int | None = answer[0]
                values = answer[1]
                if call.view is not None and columns.kind in ("incr", "update"):
                    call.fields, revision = Result.decode(values[0]).reply_fields(columns.kind), revision or None
                elif columns.kind == "incr":
                    call.fields, revision = {"number": int(values[0])}, revision or None
                elif columns.options.with_ttl:
                    call.note_lives(slot, [int.from_bytes(ttl, "little") or None for ttl in values[1:]])
                    values = values[:1]
                is_complete = call.settle(slot, revision, values if is_read else None)
            if receipt is not None:
                call.note_receipt(receipt)
            if is_complete:
                out.reply(call)
        if done:
            self._metrics.requests(columns.kind, MODE, "ok").observe(now - begun, done)

    def reject_misplaced(
        self, columns: RequestColumns, keyspace: Keyspace, begun: float, now: float, out: Effects
    ) -> RequestColumns:
        """Fail the transactions whose keys do not share a hash tag, and return the other transactions."""
        valid: list[int] = []
        for at, call in enumerate(cast("list[TransactionCall]", columns.calls)):
            if (error := transactions.placement_error(call.transaction, keyspace)) is None:
                valid.append(at)
            else:
                self.answer(columns.select([at]), 0, begun, [error], 0, now, out)
        return columns.select(valid)

    def _answer_transactions(
        self, columns: RequestColumns, answers: Sequence[Answer], seconds: float, out: Effects
    ) -> None:
        """Complete the transactions in ``columns``.

        ``answers`` holds either the results of a single transaction, or one error that applies to all transactions.
        """
        for call in cast("list[TransactionCall]", columns.calls):
            code = transactions.settle(call, answers)
            self._metrics.requests(TXN, MODE, code).observe(seconds)
            if code in ("no_quorum", "timeout"):
                self._metrics.quorum_failed(code, 1)
            out.reply(call)

    def succeed(self, columns: RequestColumns, found: Sequence[Found], seconds: float, out: Effects) -> None:
        """Complete successful operations whose reply contains only a revision and, for a get, the values."""
        self.pending -= len(found)
        if base := self._rev_base(columns):
            found = [found_with_base(each, base) for each in found]
        is_read, reply = columns.kind == "get", out.replies.append
        for call, slot, (revision, values) in zip(columns.calls, columns.slots, found, strict=True):
            if call.settle(slot, revision, values if is_read else None):
                reply(call)
        self._metrics.requests(columns.kind, MODE, "ok").observe(seconds, len(found))

    def fail(self, columns: RequestColumns, error: ClientError, out: Effects) -> None:
        """Fail all operations in ``columns`` with the same error. They must not have been counted as pending."""
        for call, slot in zip(columns.calls, columns.slots, strict=True):
            if call.refuse(slot, error):
                out.reply(call)

    def _rev_base(self, columns: RequestColumns) -> int:
        keyspace = self._keyspaces.get(columns.keyspace)
        return 0 if keyspace is None else keyspace.rev_base

    def _receipt(self, group: int, answers: Sequence[Answer], term: int) -> Receipt | None:
        """Build the consistency report (receipt) for the client.

        ``term`` is 0 for a stale read, which is served locally.
        """
        revisions = [answer[0] for answer in answers if not isinstance(answer, ClientError)]
        if not revisions:
            return None
        owners = [self._topology.members[owner].name for owner in self._topology.raft_voters[group]]
        acks = len(owners) // 2 + 1 if term else 1
        return Receipt(
            mode=MODE,
            node=self._name,
            epoch=self._topology.epoch,
            acks=acks,
            primary=acks,
            hinted=0,
            replicas=owners if term else [self._name],
            guarantee="linearizable" if term else "eventual",
            term=term or None,
            log_index=max(revisions) if term else None,
        )
