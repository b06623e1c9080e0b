"""The timeline that a failed simulated test prints: the application's calls, the faults and the warnings."""

from __future__ import annotations

import logging
import reprlib
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import chain, count
from typing import Any, NamedTuple, cast
from unittest.mock import patch

from kvbus.client.aio.futures import BatchOperation, FutureOperation
from kvbus.client.api.operation import Operation
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.client.replies import GetReply, HoldsCollection, Outcome, TxnReply
from kvbus.core.operations import KIND_OF
from kvbus.errors import ClientError

FAULT, WARNING, _CALL = "FAULT", "WARNING", ""
_LINES_PER_TAG = 30
"""Each tag has its own limit, so a flood of calls cannot push out the faults."""
_SLOW_SECONDS = 0.1


class Line(NamedTuple):
    """One event. Lines sort in the order of their events."""

    number: int
    at: float
    tag: str
    text: str


_SHORT_REPR = reprlib.Repr()
"""Shortens values, and sorts sets, whose order differs between processes."""
_SHORT_REPR.maxstring = _SHORT_REPR.maxother = 48
_short = _SHORT_REPR.repr


class Journal:
    """The latest events of one simulated cluster in the current test. ``clock`` returns the virtual time."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.dead_tasks: set[Line] = set()
        self._clock, self._numbers, self._is_recording = clock, count(), False
        self._lines: defaultdict[str, deque[Line]] = defaultdict(lambda: deque(maxlen=_LINES_PER_TAG))
        self._in_flight: dict[Operation, tuple[_Client, float]] = {}

    def line(self, tag: str, text: str) -> Line:
        """Return a line for an event that happens now."""
        return Line(next(self._numbers), self._clock(), tag, text)

    def note(self, tag: str, text: str) -> None:
        """Add a line."""
        self._lines[tag].append(self.line(tag, text))

    def watch(self, machine: ClientMachine, name: str) -> None:
        """Record the calls of a client."""
        submit, client = machine.submit, _Client(name, machine)

        def record(operation: Operation) -> bool:
            if self._is_recording and operation.kind in KIND_OF:
                self._in_flight[operation] = client, self._clock()
            return submit(operation)

        cast("Any", machine).submit = record

    @contextmanager
    def recording(self) -> Generator[None]:
        """Forget the earlier tests, and record calls and logged warnings during the block."""
        for collection in (self._lines, self._in_flight, self.dead_tasks):
            collection.clear()
        handler: Any = logging.Handler(logging.WARNING)
        handler.emit = self._note_log_record
        with ExitStack() as stack:
            for kind in (Operation, FutureOperation, BatchOperation):
                stack.enter_context(patch.object(kind, "settle", self._noting(kind.settle)))
            logging.root.addHandler(handler)
            stack.callback(logging.root.removeHandler, handler)
            stack.enter_context(patch.object(self, "_is_recording", True))
            yield

    def render(self) -> str:
        """Return the timeline. A call appears at the time of its outcome."""
        deaths, calls = sorted(self.dead_tasks)[-_LINES_PER_TAG:], self._lines[_CALL]
        rows: list[str] = []
        for line in sorted(chain(deaths, *self._lines.values())):
            if len(calls) == _LINES_PER_TAG and line is calls[0]:
                rows.append(f"{'':19}(ordinary calls before this line are omitted)")
            rows.append(f"{line.at:8.3f}  {line.tag:8} {line.text.partition(chr(10))[0]:.200}")
        for operation, (client, started_at) in list(self._in_flight.items())[-_LINES_PER_TAG:]:
            rows.append(f"{'':8}  PENDING  {client.name}: {_describe_call(operation)}, since {started_at:.3f}")
        return "\n".join(rows)

    def _noting(self, settle: Callable[[Any, Outcome], None]) -> Callable[[Operation, Outcome], None]:
        def note_and_settle(operation: Operation, outcome: Outcome) -> None:
            if (call := self._in_flight.pop(operation, None)) is not None:
                client, seconds = call[0], self._clock() - call[1]
                duration = f" after {seconds:.1f} s" if seconds >= _SLOW_SECONDS else ""
                text = f"{client.name}: {_describe_call(operation)} -> {_describe_outcome(operation, outcome)}"
                self.note(client.tag(outcome, self._clock()), text + duration)
            settle(operation, outcome)

        return note_and_settle

    def _note_log_record(self, record: logging.LogRecord) -> None:
        # The garbage collector causes asyncio's reports of forgotten tasks, at times that the seed does not decide.
        if not (record.name == "asyncio" and any(each in str(record.msg) for each in ("never retrieved", "destroyed"))):
            self.note(WARNING, f"{record.name}: {record.getMessage()}")


class _Client:
    def __init__(self, name: str, machine: ClientMachine) -> None:
        self.name, self._machine = name, machine
        self._degraded_writes, self._degraded_at = 0, -1.0

    def tag(self, outcome: Outcome, now: float) -> str:
        """Return the tag of a call. For a reply that is a plain number, only the client's count shows degradation."""
        if self._machine.degraded_writes != self._degraded_writes:
            self._degraded_writes, self._degraded_at = self._machine.degraded_writes, now
        if isinstance(outcome, ClientError):
            return _CALL if outcome.definite else "UNKNOWN"
        is_degraded = outcome.get("degraded") if isinstance(outcome, Mapping) else getattr(outcome, "degraded", False)
        return "DEGRADED" if is_degraded or self._degraded_at == now else _CALL


def _describe_call(operation: Operation) -> str:
    key = (operation.key or b"").decode(errors="backslashreplace")
    words = [operation.kind, f"{operation.params.keyspace}:{key if key.isprintable() else repr(key):.60}"]
    words += [] if operation.value is None else [_short(operation.value)]
    return " ".join([*words, *(f"{name}={_short(value)}" for name, value in operation.params.options)])


def _describe_outcome(operation: Operation, outcome: Outcome) -> str:
    if isinstance(outcome, ClientError):
        return outcome.code
    revision = "" if (rev := getattr(outcome, "rev", None)) is None else f" rev={rev}"
    if isinstance(outcome, GetReply) and not isinstance(outcome, HoldsCollection):
        return f"{', '.join(map(_short, outcome.values)) or 'absent'}{revision}"
    if isinstance(outcome, tuple) or operation.kind == "scan":
        return f"{'replayed' if isinstance(outcome, TxnReply) and outcome.replayed else 'ok'}{revision}"
    return _short(outcome)
