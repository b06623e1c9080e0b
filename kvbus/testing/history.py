"""Histories: the recorded operations of clients, with their times and outcomes.

A history is the only input of a checker. Each operation lasts from ``start`` to ``end``, in seconds on one shared
clock. It has one of three outcomes:

- ``ok``: The operation was applied and acknowledged.
- ``failed``: The operation had no effect and never will. A cas that failed with ``conflict`` still counts as
  *answered*, because it observed a different revision.
- ``unknown``: The operation may have been applied, or may be applied at any later time. ``end`` is the time at which
  the client stopped waiting, or None.

Source: docs/reference/histories.md, which has every field.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import Literal, get_args

from kvbus.errors import HistoryError
from kvbus.testing.wording import listed, quoted, seconds

Kind = Literal["put", "get", "delete", "cas", "add", "remove", "read"]
Outcome = Literal["ok", "failed", "unknown"]

KINDS: tuple[Kind, ...] = get_args(Kind)
OUTCOMES: tuple[Outcome, ...] = get_args(Outcome)
REGISTER_KINDS: tuple[Kind, ...] = ("put", "get", "delete", "cas")
SET_KINDS: tuple[Kind, ...] = ("add", "remove", "read")

_READS = ("get", "read")
_REQUIRED: Mapping[Kind, tuple[str, ...]] = {
    "put": ("value",),
    "get": (),
    "delete": (),
    "cas": ("expected",),
    "add": ("element",),
    "remove": ("element",),
    "read": (),
}
_ALLOWED: Mapping[Kind, tuple[str, ...]] = {
    "put": ("value", "rev"),
    "get": ("found", "rev", "final"),
    "delete": ("rev",),
    "cas": ("value", "expected", "rev"),
    "add": ("element",),
    "remove": ("element", "found"),
    "read": ("found", "final"),
}
_KIND_SPECIFIC_FIELDS = ("value", "found", "rev", "expected", "element", "final")


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """One client operation and its outcome.

    Attributes:
        client: The number that identifies the client.
        op: The kind of operation.
        key: The key that the operation accessed.
        start: The invocation time, in seconds on the history's clock.
        end: The completion time, or None if no reply arrived.
        outcome: ``ok``, ``failed`` or ``unknown``.
        value: The value that a put or cas wrote. A cas without a value deletes the key.
        found: The values that a get or read returned. It is empty for an absent key and has several values for
            siblings. For a remove, it holds the elements that the client had read and therefore removes.
        rev: The revision in the reply, including a ``conflict`` reply.
        expected: The revision that a cas requires, or 0 if the key must not exist.
        element: The element of an add or remove.
        degraded: Whether the reply was marked as degraded.
        error: The error code in the reply.
        node: The node that received the request.
        final: Whether this is a final read, made after all faults were healed and the replicas repaired.

    Raises:
        HistoryError: The fields are inconsistent. The message explains the fix.
    """

    client: int
    op: Kind
    key: str
    start: float
    end: float | None = None
    outcome: Outcome = "unknown"
    value: str | None = None
    found: tuple[str, ...] | None = None
    rev: int | None = None
    expected: int | None = None
    element: str | None = None
    degraded: bool = False
    error: str | None = None
    node: str | None = None
    final: bool = False

    def __post_init__(self) -> None:
        problem = _request_error(self) or _reply_error(self)
        if problem:
            raise HistoryError(problem)

    @property
    def conflicted(self) -> bool:
        """Whether this is a cas that had no effect because it observed a different revision."""
        return self.outcome == "failed" and self.error == "conflict" and self.op == "cas"

    @property
    def answered(self) -> bool:
        """Whether the store executed the operation, so that the result is ``ok`` or a cas conflict."""
        return self.outcome == "ok" or self.conflicted

    def describe(self) -> str:
        """Return a one-line, human-readable description of the operation, without its key."""
        end = f"to {seconds(self.end)} s" if self.end is not None else "never answered"
        where = f" at {self.node}" if self.node else ""
        outcome = f"{self._describe_request()}{where}{self._describe_result()}"
        return f"client {self.client} {outcome}, {seconds(self.start)} {end}"

    def _describe_request(self) -> str:
        if self.op == "put":
            return f"put {quoted(self.value)}"
        if self.op == "cas":
            return f"cas rev {self.expected} to {quoted(self.value)}"
        return f"{self.op} {quoted(self.element)}" if self.element is not None else self.op

    def _describe_result(self) -> str:
        rev = f" (rev {self.rev})" if self.rev is not None else ""
        if self.outcome == "unknown":
            return ": outcome unknown"
        if self.outcome == "failed":
            return f": {self.error or 'failed'}{rev}"
        if self.op in _READS:
            return f" found {listed(self.found or ())}{rev}"
        return f": ok{rev}"


@dataclass(frozen=True, slots=True)
class History:
    """A recorded sequence of operations.

    Attributes:
        operations: The operations in the order of their invocation.
        header: Free-form metadata that was recorded with them.
    """

    operations: tuple[Operation, ...]
    header: Mapping[str, object] = field(default_factory=dict[str, object])

    def by_key(self, kinds: Iterable[Kind]) -> dict[str, list[Operation]]:
        """Group operations by key.

        Args:
            kinds: The kinds of operation to include.

        Returns:
            The operations of each key, in the order of the history.
        """
        wanted = tuple(kinds)
        keys: dict[str, list[Operation]] = {}
        for operation in self.operations:
            if operation.op in wanted:
                keys.setdefault(operation.key, []).append(operation)
        return keys


def _request_error(operation: Operation) -> str | None:
    """Return an error message if the request fields are invalid, or None."""
    kind = operation.op
    if kind not in KINDS:
        return f"op must be one of {', '.join(KINDS)}, not {kind!r}"
    if operation.outcome not in OUTCOMES:
        return f"outcome must be one of {', '.join(OUTCOMES)}, not {operation.outcome!r}"
    for name in _REQUIRED[kind]:
        if getattr(operation, name) is None:
            return f"{_with_article(kind)} needs {name}; record what the client sent"
    for name in _KIND_SPECIFIC_FIELDS:
        if name not in _ALLOWED[kind] and getattr(operation, name) not in (None, False):
            return f"{_with_article(kind)} has no {name}; leave it out"
    if operation.expected is not None and operation.expected < 0:
        return f"expected must be a revision, or 0 for a key that must not exist, not {operation.expected}"
    if not isfinite(operation.start):
        return f"start must be a time in seconds, not {operation.start}"
    return None


def _reply_error(operation: Operation) -> str | None:
    """Return an error message if the reply fields are invalid, or None."""
    end, outcome = operation.end, operation.outcome
    if end is None:
        if outcome != "unknown":
            return f"an operation with outcome {outcome} needs end; without a reply, the outcome is unknown"
    elif not (isfinite(end) and end >= operation.start):
        return f"end ({end}) must be a time in seconds and not before start ({operation.start})"
    if outcome == "ok" and operation.op in _READS and operation.found is None:
        return f"{_with_article(operation.op)} that is ok needs found; use [] for an empty result"
    if outcome != "ok" and operation.op in _READS and operation.found is not None:
        return (
            f"{_with_article(operation.op)} with outcome {outcome} cannot have found; omit found or set outcome to ok"
        )
    if operation.rev is not None:
        return _revision_error(operation)
    return None


def _revision_error(operation: Operation) -> str | None:
    if not operation.answered:
        return f"only an answer has a rev; leave it out where the outcome is {operation.outcome}"
    may_be_absent = operation.conflicted or (operation.op == "get" and not operation.found)
    if (operation.rev or 0) < (0 if may_be_absent else 1):
        return f"rev must be 1 or more, not {operation.rev}; 0 belongs to a key that does not exist"
    return None


def _with_article(kind: Kind) -> str:
    return f"an {kind}" if kind == "add" else f"a {kind}"
