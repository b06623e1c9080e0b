"""A client wrapper that records operations and their outcomes in a history."""

from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, Self, Unpack, cast

from kvbus.client.api.options import CasOptions, ReadOptions, WriteOptions
from kvbus.client.api.requests import Text
from kvbus.client.replies import GetReply, PutReply
from kvbus.client.sync.operations import Operations
from kvbus.errors import ClientError
from kvbus.testing.history import Kind, Outcome
from kvbus.testing.recorder import Recorder

_SEPARATOR = b"\x1f"


class RecordingClient:
    """A blocking client that records its operations. It supports two models:

    - ``put``, ``get``, ``delete`` and, in a CP keyspace, ``cas`` record the history of a register.
    - ``add`` and ``elements`` record the history of a set that is stored under one key. Concurrent adds create
      siblings, and the next add writes their union. Elements must be text without the character U+001F.

    Errors are recorded and then raised again.

    Args:
        client: The client that sends the requests.
        recorder: The recorder that collects the history.
        clock: Returns the current time in seconds.
        number: The number that identifies this client in the history.
        node: The node that receives the requests, if the client uses only one.
    """

    def __init__(
        self,
        client: Operations,
        recorder: Recorder,
        clock: Callable[[], float],
        number: int,
        node: str | None = None,
    ) -> None:
        self.client = client
        self._recorder = recorder
        self._clock = clock
        self._number = number
        self._node = node

    def put(self, key: Text, value: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> PutReply:
        """Call :meth:`kvbus.Client.put` and record the operation.

        Args:
            key: The key to write.
            value: The value to store.
            ctx: The causal context from an earlier reply.
            **options: Passed to the client.

        Returns:
            The client's reply.
        """
        operation = self._begin("put", key, value=_text(value))
        return self._call_and_record(operation, lambda: self.client.put(key, value, ctx=ctx, **options))

    def get(self, key: Text, *, final: bool = False, **options: Unpack[ReadOptions]) -> GetReply:
        """Call :meth:`kvbus.Client.get` and record the operation.

        Args:
            key: The key to read.
            final: Whether this is a final read, made after the cluster has recovered.
            **options: Passed to the client.

        Returns:
            The client's reply.
        """
        operation = self._begin("get", key, final=final)
        return self._call_and_record(
            operation, lambda: self.client.get(key, **options), found=lambda reply: reply.values
        )

    def delete(self, key: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> PutReply:
        """Call :meth:`kvbus.Client.delete` and record the operation.

        Args:
            key: The key to delete.
            ctx: The causal context from an earlier reply.
            **options: Passed to the client.

        Returns:
            The client's reply.
        """
        operation = self._begin("delete", key)
        return self._call_and_record(operation, lambda: self.client.delete(key, ctx=ctx, **options))

    def cas(self, key: Text, value: Text | None, *, rev: int | None, **options: Unpack[CasOptions]) -> PutReply:
        """Call :meth:`kvbus.Client.cas` and record the operation.

        Args:
            key: The key to write.
            value: The value to store. None deletes the key.
            rev: The revision that the key must have, or 0 if the key must not exist.
            **options: Passed to the client.

        Returns:
            The client's reply.
        """
        text = None if value is None else _text(value)
        operation = self._begin("cas", key, value=text, expected=rev)
        return self._call_and_record(operation, lambda: self.client.cas(key, value, rev=rev, **options))

    def add(self, key: Text, element: Text, **options: Unpack[WriteOptions]) -> PutReply:
        """Add an element to a set by reading its siblings and writing their union with the element.

        Args:
            key: The key that holds the set.
            element: The element to add.
            **options: Passed to the client.

        Returns:
            The reply to the write.
        """
        operation = self._begin("add", key, element=_text(element))

        def union(siblings: list[bytes]) -> bytes:
            return _SEPARATOR.join(sorted({*_elements(siblings), _bytes(element)}))

        return self._call_and_record(operation, lambda: self.client.modify(key, union, **options))

    def elements(self, key: Text, *, final: bool = False, **options: Unpack[ReadOptions]) -> list[bytes]:
        """Read a set and record the operation.

        Args:
            key: The key that holds the set.
            final: Whether this is a final read, made after the cluster has recovered.
            **options: Passed to the client.

        Returns:
            The sorted elements.
        """
        operation = self._begin("read", key, final=final)
        reply = self._call_and_record(
            operation, lambda: self.client.get(key, **options), found=lambda reply: _elements(reply.values)
        )
        return _elements(reply.values)

    def close(self) -> None:
        """Close the client."""
        self.client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def _begin(self, kind: Kind, key: Text, **request: Any) -> int:
        return self._recorder.begin(self._clock(), self._number, kind, _text(key), node=self._node, **request)

    def _call_and_record[R: (GetReply, PutReply)](
        self, operation: int, call: Callable[[], R], found: Callable[[R], Sequence[bytes]] | None = None
    ) -> R:
        try:
            reply = call()
        except ClientError as error:
            # A conflict error carries the key's current revision.
            rev = cast("int | None", error.details.get("rev"))
            outcome: Outcome = "failed" if error.definite else "unknown"
            self._recorder.end(operation, self._clock(), outcome, error=error.code, rev=rev)
            raise
        values = None if found is None else [_text(value) for value in found(reply)]
        self._recorder.end(operation, self._clock(), "ok", found=values, rev=reply.rev, degraded=reply.degraded)
        return reply


def _elements(values: Sequence[bytes]) -> list[bytes]:
    return sorted({element for value in values for element in value.split(_SEPARATOR)})


def _bytes(data: Text) -> bytes:
    return data.encode() if isinstance(data, str) else bytes(data)


def _text(data: Text) -> str:
    return _bytes(data).replace(b"\\", b"\\\\").decode(errors="backslashreplace")
