"""The form in which ``retry_writes`` sends each operation, so that a repetition or a delayed copy has no effect.

- A read is repeated as it is.
- An increment, an update and a transaction get a random id, which the Raft group remembers for an hour.
- A transaction with the caller's id also gets a random mark, so that the node can tell a copy from a later call.
- A put, a delete and a ``cas`` are sent as a transaction with such an id.
- A touch is tied to one revision. If its outcome is unknown, the value is written again, which ends that revision.

An AP keyspace refuses all these forms of a write, and a leader whose time is disputed refuses ids. The operation is
then sent once, as the caller has issued it.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, cast

from kvbus.client.api import failover, requests
from kvbus.client.api.failover import FIRST_ATTEMPT_SECONDS, ID_BYTES, Schedule, is_unknown
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.api.procedures import Procedure
from kvbus.client.failures import rejected_field
from kvbus.client.machine.hedging import Request
from kvbus.client.machine.watches import WatchRequest
from kvbus.client.naming import RESULT_PREFIX
from kvbus.client.replies import GetReply, Outcome, TxnConflict, TxnReply, as_deletion, plain_outcome, revised_get
from kvbus.core.operations import KIND_OF, WRITES
from kvbus.core.transaction import TXN
from kvbus.errors import BadRequest, ClientError, Conflict, TooLarge, UnknownOp, Unsupported, WrongType

type Steps[T = Outcome] = Procedure[T, failover.Step[Request]]
Fields = dict[str, Any]

_REFUSALS = (BadRequest, TooLarge, UnknownOp, Unsupported)
_TXN_OPTIONS = frozenset({"ttl_ms", "keep_ttl", "persist", "rev"})
"""The options of a single write that a transaction can express."""
_MARK_BYTES = 8
_MAX_ROUNDS = 4
"""A write that must read first is sent without retries after other writers have intervened this often."""


def can_repeat(operation: Operation) -> bool:
    """Return whether an operation has a repeatable form in a CP keyspace. Renewals and watches retry themselves."""
    kind, params = operation.kind, operation.params
    if not params.is_ordered or kind not in KIND_OF or isinstance(operation, WatchRequest):
        return False
    if kind in ("put", "delete", "cas", "touch"):
        return operation.ctx is None and all(name in _TXN_OPTIONS for name, _ in params.options)
    return True


def write_reply(write: Operation, transaction: TxnReply) -> Outcome:
    """Return the reply of a put, a delete or a ``cas`` that ``transaction`` has committed."""
    reply = plain_outcome(None, transaction.rev or 0)
    return as_deletion(reply) if write.value is None else reply


def _needs_earlier_values(transaction: Fields) -> bool:
    """Return whether a transaction writes, and must return values from before its writes.

    ``transact`` reads its stored result only for the case that another call has committed.
    """
    reads = [key for key in transaction.get("get", ()) if not key.startswith(RESULT_PREFIX)]
    return bool(reads) and ("put" in transaction or "delete" in transaction)


class RepeatedCall:
    """The attempts of one operation.

    Attributes:
        has_found_ap: Whether a reply has shown that the keyspace has no revisions or no ids.
    """

    def __init__(self, operation: Operation, clock: Callable[[], float], random_bytes: Callable[[int], bytes]) -> None:
        self._operation, self._clock, self._random_bytes = operation, clock, random_bytes
        self._deadline, self._key = operation.deadline, operation.key or b""
        self._fields: Fields = dict(operation.params.options)
        self.has_found_ap = False

    def commit_batch(self) -> Steps:
        """Repeat a transaction that stands for a batch of writes."""
        return self._commit(self._fields)

    def send_until_decided(self) -> Steps:
        """Repeat the operation until its outcome is known or its deadline is near."""
        kind, fields = self._operation.kind, self._fields
        if kind not in WRITES or (kind == TXN and fields.keys().isdisjoint(("put", "delete", "retire"))):
            return (yield from self._read(partial(self._copy, fields)))
        outcome: Outcome | None
        if kind in ("incr", "update"):
            send = partial(self._copy, {"once": self._random_bytes(ID_BYTES), **fields})
            outcome = yield from failover.repeat(send, Schedule(self._clock, self._deadline))
        elif kind == TXN:
            outcome = yield from (self._read_and_commit() if _needs_earlier_values(fields) else self._commit(fields))
        else:
            outcome = yield from (self._touch() if kind == "touch" else self._write())
        if isinstance(outcome, Unsupported) and rejected_field(outcome) == "once":
            self.has_found_ap = True
        if outcome is None or isinstance(outcome, _REFUSALS):
            (outcome,) = yield [self._copy(fields, inf)]
        return cast("Outcome", outcome)

    def _write(self) -> Steps:
        """Send a put, a delete or a ``cas`` as a transaction, and convert the reply."""
        key, value, fields = self._key, self._operation.value, dict(self._fields)
        if (rev := fields.pop("rev", None)) is not None:
            fields["expect"] = ((key, rev),)
        fields |= {"delete": (key,)} if value is None else {"put": ((key, value),)}
        outcome = yield from self._commit(fields)
        if isinstance(outcome, TxnConflict):
            return Conflict(outcome.message, details={"rev": outcome.current[key].rev})
        return write_reply(self._operation, outcome) if isinstance(outcome, TxnReply) else outcome

    def _commit(self, fields: Fields) -> Steps:
        """Repeat a transaction. An id from the caller is never retired, because the caller may use it again."""
        is_callers_id = "once" in fields
        fields = {"once": self._random_bytes(ID_BYTES), **fields}
        if is_callers_id:
            fields["mark"] = self._random_bytes(_MARK_BYTES)
        # Only the retirement of a random id has a mark, so the id itself can serve as that mark.
        retirement = {"get": (self._key,), "once": fields["once"], "mark": fields["once"], "retire": True}
        outcome = yield from failover.commit(
            partial(self._request, TXN, fields),
            None if is_callers_id else partial(self._request, TXN, retirement),
            dict(fields.get("expect", ())),
            self._clock,
            self._deadline,
        )
        return TxnReply(outcome.rev, []) if isinstance(outcome, TxnReply) and not is_callers_id else outcome

    def _read_and_commit(self) -> Steps[Outcome | None]:
        """Split a transaction that reads and writes, because a second copy no longer finds the earlier values."""
        conditions: dict[bytes, int] = dict(self._fields.get("expect", ()))
        reads: Fields = {name: self._fields[name] for name in ("expect", "get") if name in self._fields}
        writes = {name: value for name, value in self._fields.items() if name not in reads}
        if "once" in writes:
            # Another call may have used the caller's id. Only the commit finds that out. It then ignores the
            # conditions and returns the current values.
            reads = {"get": reads["get"]}
            writes |= reads
        for _ in range(_MAX_ROUNDS):
            before = yield from self._read(partial(self._request, TXN, reads))
            if not isinstance(before, TxnReply):
                return before
            expect = dict(zip(reads["get"], (each.rev for each in before.reads), strict=True))
            outcome = yield from self._commit({**writes, "expect": (*(expect | conditions).items(),)})
            if isinstance(outcome, TxnReply):
                # A key that had to be missing may have been deleted only after the read.
                pairs = zip(reads["get"], before.reads, strict=True)
                earlier = [revised_get([], 0) if conditions.get(key) == 0 else reply for key, reply in pairs]
                return outcome if outcome.replayed else outcome._replace(reads=earlier)
            if not isinstance(outcome, TxnConflict):
                return outcome
            current = outcome.current
            if any(current[key].rev != rev for key, rev in conditions.items()):
                return outcome
        return None

    def _touch(self) -> Steps[Outcome | None]:
        if "rev" in self._fields:
            return (yield from self._touch_revision(self._fields["rev"]))
        for _ in range(_MAX_ROUNDS):
            current = yield from self._get()
            if not isinstance(current, GetReply):
                return current
            if current.rev is None:
                self.has_found_ap = True
                return None
            outcome = (yield from self._touch_revision(current.rev)) if current.rev else {"touched": False}
            if not current.rev or isinstance(outcome, ClientError) or cast("Fields", outcome).get("touched"):
                return outcome
        return None

    def _touch_revision(self, rev: int) -> Steps:
        def send(timeout_ms: int) -> Request:
            # A touch has no id, so it cannot have a second copy. Half of the time is kept for the rewrite.
            request = self._copy({**self._fields, "rev": rev}, inf)
            request.deadline = self._clock() + min(timeout_ms / 1000, max(FIRST_ATTEMPT_SECONDS, timeout_ms / 2000))
            return request

        outcome: Outcome = yield from failover.repeat(send, Schedule(self._clock, self._deadline, is_repeatable=False))
        if not is_unknown(outcome) or not isinstance(current := (yield from self._get()), GetReply):
            return outcome
        if not rev or current.rev != rev:
            return {"touched": False}
        value = requests.wire_value(current.values[0] if current.values else current.typed_value)
        put = (self._key, value, self._fields.get("ttl_ms"))
        rewrite = yield from self._commit({"expect": ((self._key, rev),), "put": (put,)})
        return {"touched": isinstance(rewrite, TxnReply)} if isinstance(rewrite, TxnReply | TxnConflict) else outcome

    def _get(self) -> Steps:
        outcome = yield from self._read(partial(self._request, "get", {}))
        if isinstance(outcome, WrongType):
            return (yield from self._read(partial(self._request, "get", {"any_type": True})))
        return outcome

    def _read(self, send: Callable[[int], Request]) -> Steps:
        return failover.read(send, self._clock, self._deadline)

    def _copy(self, fields: Fields, patience_ms: float) -> Request:
        original = self._operation
        copy = self._request(original.kind, fields, patience_ms)
        copy.value, copy.ctx, copy.alone = original.value, original.ctx, original.alone
        return copy

    def _request(self, kind: str, fields: Fields, patience_ms: float) -> Request:
        """Return a request with the call's whole deadline. The schedule's timeout only decides when it is copied."""
        keyspace, deadline_ms, _, _ = self._operation.params
        params = RequestParams(keyspace, deadline_ms, tuple(fields.items()), is_ordered=False)
        request = Request(kind, params, self._operation.key)
        request.deadline, request.patience_seconds = self._deadline, patience_ms / 1000
        return request
