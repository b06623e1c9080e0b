"""The calls that wait in a way of their own in a thread, and the methods that all other calls need."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Timer
from time import sleep
from typing import Any, Unpack, cast, overload
from uuid import UUID

from kvbus.client.api.batch_errors import CHUNK, NOT_SENT, is_unreachable
from kvbus.client.api.feed import ChangeBatch, ChangeFeed
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import (
    TransactOptions,
)
from kvbus.client.api.own_writes import OwnWrites, running_functions
from kvbus.client.api.procedures import Caller, Pause, Procedure
from kvbus.client.api.requests import Text
from kvbus.client.api.transactions import TransactLoop, reject_lazy_result
from kvbus.client.api.turn import Turn
from kvbus.client.api.watch import Change, Watch
from kvbus.client.default_options import DefaultOptions
from kvbus.client.failures import Unreachable
from kvbus.client.pipeline import Pipeline
from kvbus.client.replies import Outcome
from kvbus.client.sync.lock import Lock
from kvbus.client.sync.transaction import Transaction
from kvbus.client.sync.watch import Changes
from kvbus.client.transport.simulation import BlockingSimulation
from kvbus.errors import ClientError, ConfigError

_NOT_SIMULATED = "a simulated Client has no {}; use AsyncClient, or run pytest with --kvbus-mode real"


class Driver(DefaultOptions, ABC):
    """The part of the blocking clients below their basic calls. It leaves the connections to those classes."""

    _caller: Caller
    _simulation: BlockingSimulation | None = None

    @overload
    def transact[T](
        self,
        fn: Callable[[Transaction], T],
        *,
        id: None = None,
        fence: Lock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T: ...

    @overload
    def transact[T](
        self,
        fn: Callable[[Transaction], T],
        *,
        id: Text | UUID,
        fence: Lock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T | None: ...

    @overload
    def transact[T](
        self,
        fn: Callable[[Transaction], T],
        *,
        id: Text | UUID,
        result_type: object,
        exact: bool = True,
        fence: Lock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T: ...

    def transact[T](
        self,
        fn: Callable[[Transaction], T],
        *,
        id: Text | UUID | None = None,
        result_type: object = None,
        exact: bool = True,
        fence: Lock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T | None:
        """Run ``fn`` as a transaction on keys that share a hash tag (CP keyspaces only).

        The writes of ``fn`` are committed together, and only if no key that it read has changed. Otherwise ``fn`` runs
        again, so it should have no other side effects. If ``fn`` raises an exception, nothing is written. This
        client's transactions that write the same key take turns, and the wait counts towards the deadline.

        Args:
            fn: A function that receives a :class:`~kvbus.Transaction`.
            id: An idempotency key of at most 64 bytes, or a UUID, which stands for its text. If you repeat the call
                with the same ``id`` and tag within an hour, the writes are applied only once.
            result_type: The type of the result of ``fn``, as in :meth:`collection`. The result is then stored with the
                writes, and a repeated call returns it too. This needs ``id``, and the placement ``tags`` or ``one``.
            exact: Whether a stored result must come back equal, as in :meth:`collection`.
            fence: An acquired lock or permit. The transaction commits only while the cluster still records that holder.
                The lock must have the keyspace and the hash tag of the transaction's keys.
            **options: See :class:`~kvbus.client.api.options.TransactOptions`.

        Returns:
            The result of ``fn``. Without ``result_type``, it is None if the ``id`` had already committed.

        Raises:
            TypeError: ``fn`` is a generator or an async function. Nothing was written.
            RuntimeError: ``fn`` has read a key, and then written it through the client instead of the transaction.
            InvalidValue: The result does not fit ``result_type``. Nothing was written.
            LockLost: The lock ``fence`` has expired, was released or has another holder. Nothing was written.
            LeaseLost: ``fn`` has acknowledged a job that this worker no longer has. Nothing was written.
            TxnConflict: Competing writes used up the deadline. Nothing was written.
            RequestTimeout: The outcome is unknown. The writes may still be applied, but only all together.
            ClientError: The operation failed for another reason.
        """
        loop = TransactLoop(self._caller, id, result_type, exact, fence, options)
        try:
            while True:
                result, error = None, None
                try:
                    with loop.attempt.own_writes:
                        result = fn(Transaction(loop.attempt, self._perform))
                except Exception as raised:
                    error = raised
                reject_lazy_result(result)
                if self._perform(loop.finish(result, error)):
                    return cast("T | None", loop.result)
        finally:
            if loop.turn is not None:
                # This comes before any call, in which a signal handler could raise.
                loop.turn.has_ended = True
                self._end_turn(loop.turn)

    def pipeline(self, *, raise_on_error: bool | None = None) -> Pipeline:
        """Create a pipeline, which collects operations and sends them together when its ``with`` block exits.

        Args:
            raise_on_error: By default, the block raises the first error on exit, as :meth:`put_many` does. With False,
                only a ticket's ``result()`` raises the error of its operation.

        Returns:
            The pipeline, for use in a ``with`` statement.

        Example::

            with client.pipeline() as batch:
                written = batch.put(b"a", b"1")
                read = batch.get(b"b")
            written.result().ctx, read.result().values
        """
        return Pipeline(self._defaults, self._many, raise_on_error)

    def watch(
        self,
        prefix: Text = b"",
        *,
        initial: bool = True,
        beat_s: float = 10.0,
        keyspace: str | None = None,
        wait_for_cluster: bool = False,
    ) -> Changes:
        """Watch the keys that start with ``prefix``: yield their current values and then their changes.

        The watch delivers the latest state of every key and never delivers an older state after a newer one. It may
        skip intermediate states. It uses this client's connections, and it runs until it or the client is closed.

        A :class:`~kvbus.client.api.watch.Change` whose ``key`` is None means that the watch has caught up. This marker
        follows the initial values and is repeated as a heartbeat while nothing changes. If no heartbeat arrives, nodes
        are unreachable. The watch then logs a warning and keeps trying.

        The call returns when the watch has started, so the watch reports every later write.

        Args:
            prefix: The key prefix. The default matches all keys.
            initial: Whether to yield the current values first.
            beat_s: The heartbeat interval in seconds.
            keyspace: The keyspace to use instead of the client's default.
            wait_for_cluster: Whether the start waits for as long as the cluster is unavailable, instead of raising.

        Returns:
            An iterator over the changes. Any thread may call its ``close`` method.

        Raises:
            ClientError: No node is reachable, the keyspace cannot be watched, or this client is not allowed to watch
                it.

        Example::

            for change in client.watch("cart/"):
                if change.key is not None:
                    print(change.key, change.values)
        """
        if self._simulation is not None:
            # A watch would block the test.
            raise ConfigError(_NOT_SIMULATED.format("watches"))
        watch = Watch(
            self._defaults, prefix, keyspace, initial=initial, beat_s=beat_s, waits_for_cluster=wait_for_cluster
        )
        changes = Changes(watch, self._wait_until)
        self._wait_until(watch.is_start_decided, watch)
        watch.raise_error()
        return changes

    def changes(
        self, prefix: Text = b"", after: bytes | None = None, *, keyspace: str | None = None
    ) -> Changes[ChangeBatch[Change]]:
        """Follow every change of the keys that start with ``prefix``, in a CP keyspace that has ``history_ms``.

        A consumer that stores each batch atomically with its cursor receives every committed change exactly once,
        including deletions and expiries. While nothing changes, empty batches advance the cursor every few seconds.
        While nodes are unreachable, the feed logs a warning and keeps trying.

        Args:
            prefix: The key prefix. The default matches all keys.
            after: The cursor of the last batch that was processed. With None, the first batch is empty and has a
                current cursor. Scan the prefix after that batch, and then apply the following ones.
            keyspace: The keyspace to use instead of the client's default.

        Returns:
            An iterator over the batches. Any thread may call its ``close`` method.

        Raises:
            HistoryLost: A change after the cursor may be missing. The iterator can raise this error too.
            BadRequest: The cursor is malformed, or belongs to another prefix.
            Unsupported: The keyspace has no history.
            ClientError: No node is reachable, or this client is not allowed to read the keyspace.
        """
        feed = ChangeFeed(self._defaults, prefix, keyspace, after)
        batches = Changes(feed, self._wait_until)
        self._wait_until(feed.is_start_decided, feed)
        if not feed.changes:
            feed.raise_error()
        return batches

    @abstractmethod
    def close(self) -> None:
        """Close all connections. The client cannot be used afterwards."""

    @abstractmethod
    def _run(self, operations: Sequence[Operation]) -> None:
        """Submit the operations and wait until all of them have an outcome."""

    @abstractmethod
    def _wait_until(self, condition: Callable[[], bool], new_watch: Watch[Any] | None = None) -> None:
        """Start ``new_watch`` if it is given, and poll the network until ``condition`` holds."""

    def _sleep(self, seconds: float) -> None:
        (sleep if self._simulation is None else self._simulation.sleep)(seconds)

    def _perform_later(self, seconds: float, procedure: Procedure[None]) -> Callable[[], object]:
        """Start a procedure in the background after a delay, and return the function that prevents its start."""
        if self._simulation is not None:
            return self._simulation.perform_later(seconds, procedure)

        def perform() -> None:
            # The client may have been closed meanwhile.
            with suppress(RuntimeError):
                self._perform(procedure)

        timer = Timer(seconds, perform)
        timer.name, timer.daemon = "kvbus-lease", True
        timer.start()
        return timer.cancel

    @property
    def _lock_refusal(self) -> str | None:
        """The reason why this client has no locks, or None. A lock needs a thread to renew it."""
        return None if self._simulation is None else _NOT_SIMULATED.format("locks")

    def _perform[T](self, procedure: Procedure[T], result: object = None) -> T:
        """Carry out the remaining steps of a procedure. ``result`` is the result of its previous step."""
        while True:
            try:
                step = procedure.send(result)
            except StopIteration as end:
                return cast("T", end.value)
            except RuntimeError as error:
                # A generator converts the StopIteration of a merge function, but the caller expects the original.
                if isinstance(error.__cause__, StopIteration) and error.args == ("generator raised StopIteration",):
                    raise error.__cause__ from None
                raise
            if isinstance(step, Turn) and step.kind == "modify":
                try:
                    return self._perform(procedure, self._take_turn(step))
                finally:
                    # This comes before any call, in which a signal handler could raise.
                    step.has_ended = True
                    self._end_turn(step)
            if isinstance(step, Turn):
                result = self._take_turn(step)
            elif isinstance(step, Pause):
                (self._sleep if step.wakeup is None else step.wakeup.wait)(step.seconds)
                result = None
            else:
                result = self._many(step)

    def _take_turn(self, turn: Turn) -> Outcome | None:
        if turn.enter(self._caller):
            self._run([turn])
        return turn.outcome

    def _end_turn(self, turn: Turn) -> None:
        if turn.end():
            # A turn without keys starts at once, and causes the flush. A closed client has no calls left to wake.
            with suppress(RuntimeError):
                self._run([Turn("modify", turn.params.keyspace, (), turn.params.deadline_ms)])

    def _one(self, operation: Operation) -> Any:
        if running_functions.get():
            OwnWrites.record(self._caller, [operation])
        self._run([operation])
        outcome = operation.outcome
        if isinstance(outcome, ClientError):
            raise outcome
        return outcome

    def _overlap(self, operation: Operation, meanwhile: Callable[[], None]) -> Any:
        """Run one operation. A client with real connections calls ``meanwhile`` after it has sent the request."""
        meanwhile()
        return self._one(operation)

    def _many(self, operations: Sequence[Operation]) -> list[Outcome]:
        OwnWrites.record(self._caller, operations)
        for start in range(0, len(operations), CHUNK):
            self._run(chunk := operations[start : start + CHUNK])
            if is_unreachable(chunk):
                for operation in operations[start + CHUNK :]:
                    operation.outcome = Unreachable(NOT_SENT)
                break
        return [cast("Outcome", operation.outcome) for operation in operations]
