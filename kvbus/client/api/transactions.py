"""The logic of ``transact``, which runs a function and commits its writes if nothing that it read has changed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isasyncgen, iscoroutine, isgenerator
from typing import cast

from kvbus.client.api import requests
from kvbus.client.api.options import NO_OPTIONS, TRANSACT_OPTIONS, RequestParams, resolve_params, to_bytes
from kvbus.client.api.procedures import Caller, Pause, Procedure, reply_to
from kvbus.client.api.requests import CallerOptions, Text
from kvbus.client.replies import GetReply, TxnConflict, TxnReply
from kvbus.errors import ClientError, Unsupported

_FIRST_PAUSE = 4
"""The maximum first backoff, as a multiple of the attempt's duration. It doubles with each attempt."""
_MAX_DOUBLINGS = 10
_PAUSE_SHARE = 1 / 8
"""The maximum backoff, as a fraction of the remaining time."""
_LAST_ATTEMPT = 3
"""A retry starts only if the remaining time exceeds the last attempt's duration multiplied by this number.

A commit that timed out would have an unknown outcome, so it is better to fail before it is sent.
"""
_LONGEST_ATTEMPT_SECONDS = 0.25


class Attempt:
    """The reads and the buffered writes of one run of the caller's function."""

    def __init__(self, caller: Caller, params: RequestParams) -> None:
        self._caller = caller
        self.params = params
        self.started_at = caller.clock()
        self.reads: dict[bytes, GetReply] = {}
        self.writes: dict[bytes, tuple[bytes, int | None] | None] = {}
        self.has_ended = False

    def key(self, key: Text) -> bytes:
        """Convert a key that the function uses.

        Raises:
            RuntimeError: The function has already returned, so the operation would have no effect.
        """
        if self.has_ended:
            raise RuntimeError("the transaction has ended; use it only inside the function that transact() calls")
        return to_bytes(key, "key")

    def read(self, key: bytes) -> Procedure[bytes | None]:
        """Return the value that the function sees for ``key``. Only the first read of a key sends a request."""
        if key in self.writes:
            write = self.writes[key]
            return None if write is None else write[0]
        if key not in self.reads:
            reply = yield from reply_to(self._caller.factory("get", self.params, key, None, None))
            if reply.rev is None:
                raise Unsupported(f"transact needs a keyspace of mode cp, which {self.params.keyspace} is not")
            self.reads.setdefault(key, reply)
        return self.reads[key].value


class _Writer:
    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt

    def put(self, key: Text, value: Text, *, ttl_ms: int | None = None) -> None:
        """Write a value when the transaction commits.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
            value: The value. A ``str`` is encoded as UTF-8.
            ttl_ms: The TTL in milliseconds, counted from the commit. Without it, the value never expires.
        """
        self._attempt.writes[self._attempt.key(key)] = to_bytes(value, "value"), ttl_ms

    def delete(self, key: Text) -> None:
        """Delete a key when the transaction commits.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.
        """
        self._attempt.writes[self._attempt.key(key)] = None


class Transaction(_Writer):
    """The object that :meth:`Client.transact` passes to its function."""

    def __init__(self, attempt: Attempt, perform: Callable[[Procedure[bytes | None]], bytes | None]) -> None:
        super().__init__(attempt)
        self._perform = perform

    def get(self, key: Text) -> bytes | None:
        """Read a key. The transaction commits only if the key has not changed since.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.

        Returns:
            The value, or None if the key does not exist. The result reflects this transaction's earlier writes.

        Raises:
            ClientError: The read failed.
        """
        return self._perform(self._attempt.read(self._attempt.key(key)))


class AsyncTransaction(_Writer):
    """The object that :meth:`AsyncClient.transact` passes to its function. Only ``get`` must be awaited."""

    def __init__(self, attempt: Attempt, perform: Callable[[Procedure[bytes | None]], Awaitable[bytes | None]]) -> None:
        super().__init__(attempt)
        self._perform = perform

    async def get(self, key: Text) -> bytes | None:
        """Read a key. The transaction commits only if the key has not changed since.

        Args:
            key: The key. A ``str`` is encoded as UTF-8.

        Returns:
            The value, or None if the key does not exist. The result reflects this transaction's earlier writes.

        Raises:
            ClientError: The read failed.
        """
        return await self._perform(self._attempt.read(self._attempt.key(key)))


def reject_lazy_result(result: object) -> None:
    """Raise ``TypeError`` if the function returned a generator or a coroutine, whose code would never run."""
    if isgenerator(result) or isasyncgen(result):
        raise TypeError("transact() cannot run a generator; return a list instead of using yield; nothing was written")
    if iscoroutine(result):
        result.close()
        raise TypeError(
            "the function of transact() returned a coroutine; use AsyncClient for an async function, and await the "
            "calls inside it; nothing was written"
        )


class TransactLoop:
    """The state of one ``transact`` call. The client runs the function on ``attempt`` until ``finish`` returns True.

    Attributes:
        is_replayed: Whether an earlier call with the same id had already committed.
    """

    def __init__(self, caller: Caller, idempotency_key: Text | None, options: CallerOptions) -> None:
        self._caller = caller
        self._idempotency_key = None if idempotency_key is None else to_bytes(idempotency_key, "id")
        params = resolve_params(caller.defaults, options, TRANSACT_OPTIONS, "transact")
        self.attempt = Attempt(caller, params)
        self._deadline = self.attempt.started_at + params.deadline_ms / 1000
        self._attempts = 0
        self.is_replayed = False

    def finish(self, error: Exception | None) -> Procedure[bool]:
        """Commit the attempt and return True, or prepare the next attempt and return False.

        ``error`` is the exception that the caller's function raised, or None. After an exception, the writes are always
        discarded. The function may have failed only because it read keys at different moments and saw an inconsistent
        state. The exception is therefore raised only if the keys that were read have not changed. If they have changed,
        the function runs again.
        """
        attempt = self.attempt
        attempt.has_ended = True
        expect = {key: cast("int", reply.rev) for key, reply in attempt.reads.items()}
        writes = attempt.writes if error is None else {}
        put = {key: write for key, write in writes.items() if write is not None}
        delete = [key for key, write in writes.items() if write is None]
        # An attempt that only read one key cannot have seen an inconsistent state, so it needs no validation.
        needs_request = writes or len(expect) > 1 or (expect and self._idempotency_key is not None)
        if needs_request and not isinstance(error, ClientError):
            factory = self._caller.factory
            (outcome,) = yield [
                requests.txn(factory, attempt.params, expect, put, delete, (), self._idempotency_key, {})
            ]
            if isinstance(outcome, TxnConflict):
                yield Pause(self._backoff(outcome))
                left_ms = max(1, int((self._deadline - self._caller.clock()) * 1000))
                self.attempt = Attempt(self._caller, RequestParams(attempt.params.keyspace, left_ms, NO_OPTIONS))
                return False
            if isinstance(outcome, ClientError):
                raise outcome from error
            self.is_replayed = cast("TxnReply", outcome).replayed
        if error is not None and not self.is_replayed:
            raise error
        return True

    def _backoff(self, conflict: TxnConflict) -> float:
        """Return the seconds to wait before the next attempt, or raise the conflict if too little time remains."""
        self._attempts += 1
        now = self._caller.clock()
        elapsed = now - self.attempt.started_at
        if self._caller.retry_writes:
            # The attempt may have waited for a failover, which says nothing about the duration of the next one.
            elapsed = min(elapsed, _LONGEST_ATTEMPT_SECONDS)
        spare = self._deadline - now - elapsed * _LAST_ATTEMPT
        if spare <= 0:
            raise TxnConflict(
                f"other writes conflicted with all {self._attempts} attempts; give transact a longer deadline_ms"
                f" ({conflict.message})",
                details=conflict.details,
            )
        max_pause = elapsed * _FIRST_PAUSE * (1 << min(self._attempts - 1, _MAX_DOUBLINGS))
        return self._caller.random() * min(max_pause, spare * _PAUSE_SHARE)
