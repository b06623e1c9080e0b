"""Copies a keyspace's records to the target of a switch, and then copies the keys that have changed meanwhile.

Each partition has *readers*, the members whose records together make up its state. In an AP keyspace, these are all
members, because a write may exist on one fallback node only. In a CP keyspace, one replica is enough. Every reader
lists the keys that it stores from before the first read. A key that is in no list therefore has the state that was
copied.

The target must receive the states of a key in order. The copier therefore never reads a key while an earlier write of
that key is in flight, and it gives up if the outcome of a write is unknown.

A *partition key* is a partition's number (u16, big-endian) followed by a user key.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple, cast

from kvbus.backup.steps import AdminRequest, Parallel, Procedure, Reply, Sleep
from kvbus.client.overload import OVERLOAD_PAUSES_SECONDS
from kvbus.core.columns import pack_full_column, unpack_full_column
from kvbus.errors import ClientError, NoQuorum, Overloaded, StaleEpoch, error_from_map

PARTITION_BYTES = 2
_WORKERS, _PAGES_PER_TURN = 3, 8
_BATCH_KEYS = 512
_DEADLINE_MS = 5000
_BACKOFF_SECONDS = (0.01, 0.03, 0.1, 0.2, 0.5, 1.0, 1.0, 1.0)
_TRANSIENT = (NoQuorum, Overloaded, StaleEpoch)


class Route(NamedTuple):
    """The members that hold a partition's source records, and the member that writes the partition to the target."""

    readers: tuple[str, ...]
    writer: str


class Copier:
    """Fills the target of one switch.

    Args:
        selector: The fields that identify the switch in every request.
        routes: The route of each partition.
        keeps_newest: Whether the last write wins among siblings.

    Attributes:
        siblings: The partition keys that had siblings when they were last read. They have not been written.
        copied: The number of existing keys that the pass over the partitions has found.
        deadline_ms: The deadline of each request.
    """

    def __init__(
        self, members: Sequence[str], selector: Mapping[str, object], routes: Sequence[Route], *, keeps_newest: bool
    ) -> None:
        self._members, self._selector, self._routes, self._keeps_newest = members, selector, routes, keeps_newest
        self._numbers = count()
        # The partition key after which each unfinished partition continues. A worker removes it while it copies a page.
        self._cursors = deque(partition.to_bytes(PARTITION_BYTES, "big") for partition in range(len(routes)))
        self.siblings: dict[bytes, None] = {}
        self.copied = 0
        self.deadline_ms = _DEADLINE_MS

    @property
    def remaining_partitions(self) -> int:
        """The number of partitions that have not been read to their end."""
        return len(self._cursors)

    def start_tracking(self) -> Procedure[None]:
        """Make every member list the keys that change in the partitions that are read from it."""
        yield from gather(
            self.request(node, "track", partitions=[at for at, each in enumerate(self._routes) if node in each.readers])
            for node in self._members
        )

    def copy_pages(self) -> Procedure[None]:
        """Copy the next few pages of the unfinished partitions."""
        yield from gather(self._copy_pages() for _ in range(_WORKERS))

    def copy_changes(self) -> Procedure[tuple[int, bool]]:
        """Copy some of the keys that have changed. Return their number, and whether the members have listed more."""
        replies = yield from gather(self.request(node, "changes", number=next(self._numbers)) for node in self._members)
        keys = dict.fromkeys(key for reply in replies for key in _column(reply["keys"]))
        yield from self.copy_keys(keys)
        return len(keys), any(reply["more"] for reply in replies)

    def copy_keys(self, keys: Iterable[bytes]) -> Procedure[None]:
        """Copy the current state of distinct partition keys. A key that no reader has is deleted."""
        by_route: dict[Route, list[bytes]] = {}
        for key in keys:
            by_route.setdefault(self._route(key), []).append(key)
        yield from gather(self._copy_keys(route, each) for route, each in by_route.items())

    def request(self, node: str, operation: str, **fields: object) -> Procedure[Reply]:
        """Send ``admin.switch_OPERATION``, and repeat it while it fails with a transient error and without an effect.

        Raises:
            ClientError: The request has failed. The message names the node.
        """
        backoffs = iter(_BACKOFF_SECONDS)
        # A freeze, which has a shorter deadline, cannot outlast an overload.
        overload_pauses = iter(OVERLOAD_PAUSES_SECONDS) if self.deadline_ms == _DEADLINE_MS else backoffs
        while True:
            reply = yield AdminRequest(node, f"switch_{operation}", {**self._selector, **fields}, self.deadline_ms)
            errors = [reply] if isinstance(reply, ClientError) else _errors_in(reply)
            if not errors:
                return cast("Reply", reply)
            error = next((each for each in errors if not (isinstance(each, _TRANSIENT) and each.definite)), None)
            pauses = overload_pauses if isinstance(errors[0], Overloaded) else backoffs
            if error is not None or (seconds := next(pauses, None)) is None:
                error = error or errors[0]
                raise type(error)(f"{node}: {error.message}", definite=error.definite)
            if "number" in fields:
                fields["number"] = next(self._numbers)
            yield Sleep(seconds)

    def _route(self, key: bytes) -> Route:
        return self._routes[int.from_bytes(key[:PARTITION_BYTES], "big")]

    def _copy_pages(self) -> Procedure[None]:
        for _ in range(_PAGES_PER_TURN):
            if not self._cursors:
                return
            after = self._cursors.popleft()
            last, live = yield from self._copy(self._route(after), after=after)
            self.copied += live
            if last is not None:
                self._cursors.appendleft(last)

    def _copy_keys(self, route: Route, keys: list[bytes]) -> Procedure[None]:
        keys.sort()
        while keys:
            batch = keys[:_BATCH_KEYS]
            last, _ = yield from self._copy(route, keys=pack_full_column(batch))
            keys = [key for key in keys if key > (last or batch[-1])]

    def _copy(self, route: Route, **selection: bytes) -> Procedure[tuple[bytes | None, int]]:
        """Read records from all readers, and write them as far as every reader has got.

        Return the last key that was written, or None if no reader has more, and the number of existing keys.
        """
        replies = yield from gather(self.request(node, "read", **selection) for node in route.readers)
        # The replicas are usually equal.
        distinct = dict.fromkeys((reply["keys"], reply["records"], reply["more"]) for reply in replies)
        pages = [(_column(keys), _column(records), has_more) for keys, records, has_more in distinct]
        last = min((keys[-1] for keys, _, has_more in pages if has_more), default=None)
        rows = dict.fromkeys(
            row for keys, records, _ in pages for row in zip(keys, records, strict=True) if not last or row[0] <= last
        )
        if not rows:
            return last, 0
        reply = yield from self.request(
            route.writer,
            "load",
            keys=pack_full_column([key for key, _ in rows]),
            records=pack_full_column([record for _, record in rows]),
            newest=self._keeps_newest,
            number=next(self._numbers),
        )
        for key, _ in rows if self.siblings else ():
            self.siblings.pop(key, None)
        self.siblings |= dict.fromkeys(_column(reply["siblings"]))
        return last, reply["live"]


def gather(procedures: Iterable[Procedure[Any]]) -> Procedure[list[Any]]:
    """Run procedures concurrently until all have ended. Return their results, or raise the first of their errors."""
    results: list[Any] = yield Parallel([outcome_of(each) for each in procedures])
    for result in results:
        if isinstance(result, ClientError):
            raise result
    return results


def outcome_of(procedure: Procedure[Any]) -> Procedure[Any]:
    """Return a procedure's result, or the ``ClientError`` that it raises."""
    try:
        return (yield from procedure)
    except ClientError as error:
        return error


def _errors_in(reply: Reply) -> list[ClientError]:
    return [error_from_map(error) for _, error in reply.get("errors", ())]


def _column(data: bytes) -> list[bytes]:
    return unpack_full_column(data)[0]
