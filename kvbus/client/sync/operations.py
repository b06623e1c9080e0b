"""A blocking client's operations, whatever carries them: the shells derive from this."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Sequence
from types import TracebackType
from typing import Self, Unpack, cast

from kvbus.client.api import requests
from kvbus.client.api.batch_errors import Unread, given_up
from kvbus.client.api.modify import Absent, Merge, Modification, new_life, same
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import (
    PLAIN,
    CasOptions,
    GetOptions,
    IncrementOptions,
    NodeOptions,
    ReadOptions,
    Terms,
    TouchOptions,
    WriteOptions,
)
from kvbus.client.api.requests import Items, Text
from kvbus.client.api.scan import Entries, Scan
from kvbus.client.machine.handshake import PROTOCOL_VERSION
from kvbus.client.pipeline import Pipeline
from kvbus.client.replies import Fields, GetReply, Outcome, PutReply, ScanEntry
from kvbus.client.sync.modify_locks import ModifyingThreads
from kvbus.errors import ClientError

CLIENT_NAME = "kvbus-python/blocking"
_CHUNK = 8192
"""How many operations of one get_many or put_many are open at a time."""


class BlockingOperations(ABC):
    """Every operation raises a :class:`kvbus.errors.ClientError`; its ``definite`` tells whether surely nothing was
    applied.
    """

    def __init__(
        self, own: Terms, clock: Callable[[], float], pause: Callable[[float], object], random: Callable[[], float]
    ) -> None:
        self._terms = own
        self._clock, self._pause, self._random = clock, pause, random
        self._unread = Unread()
        # One for each process that a fork has made: the parent's threads are not in the child.
        self._modifying = {os.getpid(): ModifyingThreads()}

    @abstractmethod
    def close(self) -> None:
        """Close every connection; the client cannot be used afterwards."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
        if kind is None:
            self._unread.raise_error()

    @abstractmethod
    def _run(self, operations: Sequence[Operation]) -> None:
        """Submit the operations and wait until all are settled."""

    def put(self, key: Text, value: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> PutReply:
        """Write one value in place of what is there.

        With the ``ctx`` of an earlier reply it replaces only what that reply covers, so that a write which its author
        has not seen stays as a sibling; with ``b""`` it replaces nothing that lives.

        Options: :class:`~kvbus.client.api.options.WriteOptions`.
        """
        return cast("PutReply", self._one(requests.put(Operation, self._terms, key, value, ctx, options)))

    def get(self, key: Text, **options: Unpack[GetOptions]) -> GetReply:
        """Read one key. Options: :class:`~kvbus.client.api.options.GetOptions`."""
        return cast("GetReply", self._one(requests.get(Operation, self._terms, key, options)))

    def delete(self, key: Text, *, ctx: bytes | None = None, **options: Unpack[WriteOptions]) -> PutReply:
        """Delete a key, or with ``ctx`` what that covers.

        Options: :class:`~kvbus.client.api.options.WriteOptions` without ``ttl_ms``.
        """
        return cast("PutReply", self._one(requests.delete(Operation, self._terms, key, ctx, options)))

    def cas(self, key: Text, value: Text | None, *, rev: int, **options: Unpack[CasOptions]) -> PutReply:
        """Write, or with no value delete, only if the key is still at revision ``rev``; 0: if it does not exist.

        For CP keyspaces. The failure is :class:`~kvbus.errors.Conflict`, whose ``details["rev"]`` is the present one.
        """
        operation = requests.cas(Operation, self._terms, key, value, rev, options)
        return cast("PutReply", self._one(operation))

    def incr(self, key: Text, by: int = 1, *, id: Text | None = None, **options: Unpack[IncrementOptions]) -> int:
        """Add ``by`` to the number at ``key``, 0 where there is none, and return the new one.

        For CP keyspaces. After a :class:`~kvbus.errors.RequestTimeout` it may have been done or not. With an ``id`` of
        your own (at most 64 bytes) it can be asked for again within an hour, and is done once.

        Options: :class:`~kvbus.client.api.options.IncrementOptions`.
        """
        return cast("int", self._one(requests.incr(Operation, self._terms, key, by, id, options)))

    def get_many(
        self, keys: Iterable[Text], *, raise_on_error: bool | None = None, **options: Unpack[GetOptions]
    ) -> list[GetReply | ClientError]:
        """Read many keys; each has its own reply or error, in the order of ``keys``.

        ``raise_on_error=True``: raise the first error instead, after the last answer. Without it an error that nobody
        has looked at is raised where the client's block ends; False leaves all to you.
        """
        operations = requests.gets(Operation, self._terms, keys, options)
        return cast("list[GetReply | ClientError]", self._unread.settle(self._many(operations), raise_on_error))

    def put_many(
        self, items: Items, *, raise_on_error: bool | None = None, **options: Unpack[WriteOptions]
    ) -> list[PutReply | ClientError]:
        """Write many items, ``(key, value)`` or ``(key, value, ctx)``; each has its own reply or error, in order.

        ``raise_on_error=True``: raise the first error instead, after the last answer. Without it an error that nobody
        has looked at is raised where the client's block ends; False leaves all to you.
        """
        operations = requests.puts(Operation, self._terms, items, options)
        return cast("list[PutReply | ClientError]", self._unread.settle(self._many(operations), raise_on_error))

    def delete_many(
        self, keys: Iterable[Text], *, raise_on_error: bool | None = None, **options: Unpack[WriteOptions]
    ) -> list[PutReply | ClientError]:
        """Delete many keys; errors as in :meth:`put_many`."""
        operations = [requests.delete(Operation, self._terms, key, None, options) for key in keys]
        return cast("list[PutReply | ClientError]", self._unread.settle(self._many(operations), raise_on_error))

    def modify(self, key: Text, merge: Merge, **options: Unpack[WriteOptions]) -> PutReply:
        """Read the siblings of ``key``, write what ``merge`` makes of them with their context.

        ``merge`` gets no value where the key is absent. A concurrent write stays as a sibling: the next call merges it.
        In a CP keyspace there are no siblings: ``merge`` is called again until nobody has written in between. Where
        that does not come about within the deadline, the failure is :class:`~kvbus.errors.Conflict`.
        The value keeps its time to live, unless ``ttl_ms`` gives it another one. Calls on one key through one client
        take turns, in their order; the wait counts for the deadline.

        Options: :class:`~kvbus.client.api.options.WriteOptions`.

        ::

            client.modify(b"cart", lambda found: b",".join(sorted({*found, b"pear"})))
        """
        change = Modification(self._terms, key, merge, options, self._random)
        process = os.getpid()
        threads = self._modifying.get(process) or self._modifying.setdefault(process, ModifyingThreads())
        with threads.turn(change, self._clock):
            while change.reply is None:
                if change.pause:
                    self._pause(change.pause)
                (outcome,) = self._many([change.request(Operation, self._clock())])
                change.take(outcome, self._clock())
        return change.reply

    def touch(self, key: Text, ttl_ms: int, **options: Unpack[TouchOptions]) -> bool:
        """Have the value of ``key`` live for ``ttl_ms`` from now on; return False where there is none.

        Raises:
            Siblings: there are several.
        """
        try:
            self.modify(key, same, ttl_ms=new_life(ttl_ms), **options)
        except Absent:
            return False
        return True

    def scan(
        self,
        prefix: Text = b"",
        *,
        with_values: bool = False,
        with_ttl: bool = False,
        page_keys: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> Entries:
        """Iterate over the keys with ``prefix``, partition by partition; ``page_keys`` (≤ 1000) are fetched at a time.

        ``with_ttl``, beside ``with_values``: tell in an entry's ``ttls_ms`` how long its values live on.
        ``degraded`` of what this returns tells, at the end, whether all of them are surely there.

        ::

            for key, values, degraded in client.scan(b"user:", with_values=True):
                ...
        """
        scan = Scan(self._terms, prefix, with_values, page_keys, options, with_ttl)
        return Entries(scan, self._pages(scan))

    def pipeline(self, *, raise_on_error: bool | None = None) -> Pipeline:
        """Collect operations and send them together at the end of the block.

        ``raise_on_error=True``: the block ends with the first error. Without it each ``result()`` raises its own, and
        the block the first one whose ticket you did not keep; False leaves all to you.

        ::

            with client.pipeline(raise_on_error=True) as batch:
                written = batch.put(b"a", b"1")
                read = batch.get(b"b")
            written.result().ctx, read.result().values
        """
        return Pipeline(self._terms, self._many, raise_on_error, self._unread)

    def ping(self, **options: Unpack[NodeOptions]) -> None:
        """Ask any node for a sign of life."""
        self._about_node("ping", PLAIN, options)

    def hello(self, **options: Unpack[NodeOptions]) -> Fields:
        """Return a node's name, cluster, version, keyspaces and limits."""
        return self._about_node("hello", (("client", CLIENT_NAME), ("v", PROTOCOL_VERSION)), options)

    def topology(self, **options: Unpack[NodeOptions]) -> Fields:
        """Return the nodes and the owners of each partition, as a node knows them."""
        return self._about_node("topology", PLAIN, options)

    def stats(self, **options: Unpack[NodeOptions]) -> Fields:
        """Return a node's counters and gauges by name."""
        return cast("Fields", self._about_node("stats", PLAIN, options).get("stats", {}))

    def admin(self, operation: str, fields: Fields | None = None, **options: Unpack[NodeOptions]) -> Fields:
        """Send ``admin.OPERATION`` with these request fields to one node; return its reply.

        It concerns the node that is asked: name it as the only address, with ``routing="direct"``.
        Source: PROTOCOL.md, "Faults".
        """
        return self._about_node(f"admin.{operation}", tuple((fields or {}).items()), options)

    def _pages(self, scan: Scan) -> Generator[ScanEntry]:
        while not scan.finished:
            yield from scan.take(cast("Fields", self._one(scan.next_page(Operation))))

    def _about_node(self, kind: str, fields: tuple[tuple[str, object], ...], options: NodeOptions) -> Fields:
        return cast("Fields", self._one(requests.about_node(Operation, self._terms, kind, fields, options)))

    def _one(self, operation: Operation) -> Outcome:
        self._run([operation])
        outcome = operation.outcome
        if isinstance(outcome, ClientError):
            raise outcome
        return cast("Outcome", outcome)

    def _many(self, operations: Sequence[Operation]) -> list[Outcome]:
        for start in range(0, len(operations), _CHUNK):
            self._run(operations[start : start + _CHUNK])
            if given_up(operations, start, start + _CHUNK):
                break
        return [cast("Outcome", operation.outcome) for operation in operations]
