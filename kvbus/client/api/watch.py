"""Watching keys: which nodes to ask, what to ask them, and what is news to the caller. No socket, no clock.

A node tells the names of keys that were written there, and the client reads them through the same node, whose own copy
counts in each read: so it learns the newest state. After any doubt, be it another node, a restart, or more changes than
a node remembers, it compares what it has told with all keys that the node has.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from heapq import heappop, heappush
from math import inf
from typing import Any, NamedTuple, cast

from kvbus.client.api import requests
from kvbus.client.api.member_id import MemberId
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import Options, Terms
from kvbus.client.api.requests import Make
from kvbus.client.replies import Fields, GetReply, Outcome
from kvbus.core.placement.ring import key_hash, partition_of, partition_shift
from kvbus.errors import ClientError, Internal

_READ_TOGETHER = 1024
_MOST_GONE = 65_536
"""Of so many keys that are gone it is known what was told last."""
_AGAIN_SECONDS = 2.0
_LONGEST_WAIT_SECONDS = 3.0
_PATIENCE_MS = 5000
"""So long after its wait a node is given up that has not answered: its machine may have died without a word."""

Steps = Generator[Sequence[Operation], Sequence[Outcome], None]
"""Operations to run together, and their outcomes."""
Run = tuple[int, int, int, int]
IsOlder = Callable[[bytes | None, bytes | None], bool]
"""Says whether the second context covers all that the first one, which is another one, does."""


class Change(NamedTuple):
    """What a key holds from now on: several values where writes were concurrent, none where it was deleted or expired.

    ``ctx`` or ``rev`` are as in a reply to ``get``. Where ``key`` is None nothing has changed: all that there was has
    been told, and all nodes that are asked are in touch.
    """

    key: bytes | None
    values: Sequence[bytes] = ()
    ctx: bytes | None = None
    rev: int | None = None

    @property
    def value(self) -> bytes | None:
        """Return the one value, or None when there is none; raise as :attr:`GetReply.value`."""
        return GetReply([*self.values], self.ctx).value


class Source(NamedTuple):
    """A node to ask, and about which partitions."""

    address: str
    member: MemberId
    partitions: tuple[int, ...]


def sources(topology: Fields, keyspace: str, missing: Sequence[int], shunned: Sequence[str]) -> list[Source]:
    """Choose as few nodes as will do for the partitions that are ``missing``, and rather none of ``shunned``.

    A copy that is being moved is chosen only where there is no other. A Raft group's leader learns of changes first.
    """
    nodes = cast("Sequence[Mapping[str, Any]]", topology["nodes"])
    owners = cast("Sequence[Sequence[int]]", topology["owners"])
    groups = cast("Mapping[str, int]", topology.get("raft_groups") or {})
    run = len(owners) // groups.get(keyspace, len(owners))
    leaders = cast("Sequence[int | None]", topology.get("leaders") or ()) if keyspace in groups else ()
    left = set(missing)
    copies: dict[int, set[int]] = {}
    moving = cast("Sequence[tuple[int, int | None, int]]", topology.get("moving", ()))
    unsteady = {(partition, node) for partition, *ends in moving for node in ends}
    for partition in left:
        first = partition - partition % run
        steady = [node for node in owners[first] if (first, node) not in unsteady] or owners[first]
        led = [
            node for node in steady if leaders and node == leaders[first] and nodes[node].get("client") not in shunned
        ]
        for node in led or steady:
            copies.setdefault(node, set()).add(partition)
    found: list[Source] = []
    while left and copies:
        worth = {
            node: (nodes[node].get("client") not in shunned, nodes[node].get("status") == "up", len(held & left), -node)
            for node, held in copies.items()
        }
        best = max(worth, key=worth.__getitem__)
        partitions, address = copies.pop(best) & left, nodes[best].get("client")
        if partitions and address:
            left -= partitions
            member = MemberId("", str(nodes[best]["name"]), str(nodes[best].get("node_id") or ""))
            found.append(Source(str(address), member, tuple(sorted(partitions))))
    return found


def covers(runs: Sequence[Run], others: Sequence[Run]) -> bool:
    """Say whether each event in ``others`` is in ``runs``: (server, epoch, first counter, last counter)."""
    known: dict[tuple[int, int], list[tuple[int, int]]] = {}
    for server, epoch, first, last in runs:
        known.setdefault((server, epoch), []).append((first, last))
    return all(
        any(begin <= first and last <= end for begin, end in known.get((server, epoch), ()))
        for server, epoch, first, last in others
    )


class Told:
    """What a caller has been told of the keys with ``prefix``; ``news`` is what it is yet to be told."""

    def __init__(self, own: Terms, prefix: bytes, partitions: int, is_older: IsOlder) -> None:
        self.terms = own
        self.prefix = prefix
        self.news: list[Change] = []
        self._shift = partition_shift(partitions)
        self._is_older = is_older
        # Of each key that is there: its context or revision, and how many values it has.
        self._tokens: dict[bytes, tuple[bytes | int | None, int]] = {}
        # Of those that went last: the context without a value.
        self._gone: dict[bytes, bytes] = {}

    def keys_in(self, partitions: Sequence[int]) -> set[bytes]:
        """Return the keys that are there, as far as was told."""
        wanted, keyspace = set(partitions), self.terms.keyspace
        return {key for key in self._tokens if partition_of(key_hash(keyspace, key), self._shift) in wanted}

    def take(self, key: bytes, reply: GetReply, *, tells: bool, may_be_older: bool) -> bool:
        """Note what a key holds, and whether that is news.

        Return False if the nodes that answered know less than was told: they were away, or others are.
        """
        token = (reply.ctx if reply.rev is None else reply.rev), len(reply.values)
        before = self._tokens.get(key)
        if before == token or not (before or reply.values):
            return True
        known = before[0] if before else self._gone.get(key)
        if isinstance(known, bytes):
            if (may_be_older or reply.degraded) and self._is_behind(reply, known, is_gone=before is None):
                return False
            self._gone.pop(key, None)
            if not reply.values:
                self._gone[key] = reply.ctx or known
                if len(self._gone) > _MOST_GONE:
                    del self._gone[next(iter(self._gone))]
        if reply.values:
            self._tokens[key] = token
        else:
            del self._tokens[key]
        if tells:
            self.news.append(Change(key, reply.values, reply.ctx, reply.rev))
        return True

    def _is_behind(self, reply: GetReply, known: bytes, *, is_gone: bool) -> bool:
        if reply.ctx == known:
            # A value has expired, or not yet by another clock.
            return is_gone
        # Where all nodes have forgotten a deleted key, it has no context.
        return bool(reply.ctx or reply.degraded) and self._is_older(reply.ctx, known)


class Following:
    """What is learnt from one node: of its first look the caller is told if ``tells_first``."""

    def __init__(
        self, told: Told, source: Source, make: Make[Operation], clock: Callable[[], float], *, tells_first: bool
    ) -> None:
        self._told = told
        self._source = source
        self._make = make
        self._clock = clock
        self._tells = tells_first
        self._may_be_older = True
        # When to look at keys of which the node may tell nothing: values expire. A key's earliest time counts.
        self._looks: list[tuple[float, bytes]] = []
        self._look_at: dict[bytes, float] = {}
        self._changed_at = clock()

    def steps(self, beat_seconds: float) -> Steps:
        """Learn of changes for ever; no operations at all mean that the caller has been told everything.

        Raises:
            ClientError: the node cannot tell any more.
        """
        while True:
            position = yield from self._compare()
            self._tells, self._may_be_older = True, False
            yield []
            quiet_since = self._clock()
            while position is not None:
                quiet_since = max(quiet_since, self._changed_at)
                until = min([quiet_since + beat_seconds, *(at for at, _ in self._looks[:1])])
                wait = min(max(0.0, until - self._clock()), _LONGEST_WAIT_SECONDS)
                reply = yield from self._ask("position", position, int(wait * 1000))
                position = reply.get("position")
                yield from self._read([*cast("Sequence[bytes]", reply.get("keys", ())), *self._due()])
                if position is not None and self._clock() >= max(quiet_since, self._changed_at) + beat_seconds:
                    yield []
                    quiet_since = self._clock()
            self._may_be_older = True

    def _compare(self) -> Generator[Sequence[Operation], Sequence[Outcome], object]:
        """Read all keys that the node has, and those that were told and are not there; return where to go on."""
        position: object = None
        cursor: bytes | None = b""
        unseen = self._told.keys_in(self._source.partitions)
        while cursor is not None:
            reply = yield from self._ask("cursor", cursor)
            position = position or reply.get("position")
            keys, cursor = cast("Sequence[bytes]", reply["keys"]), cast("bytes | None", reply["cursor"])
            unseen.difference_update(keys)
            yield from self._read(keys)
        # The order of a set differs from process to process.
        yield from self._read(sorted(unseen))
        return position

    def _ask(
        self, name: str, value: object, wait_ms: int = 0
    ) -> Generator[Sequence[Operation], Sequence[Outcome], Fields]:
        told, fields = self._told, (("prefix", self._told.prefix), ("partitions", self._source.partitions))
        asked = {"deadline_ms": wait_ms + _PATIENCE_MS if name == "position" else told.terms.deadline_ms}
        given = cast("Options", ((name, value), ("wait_ms", wait_ms), *fields))
        (outcome,) = yield [requests.about_node(self._make, told.terms, "watch", given, asked)]
        if isinstance(outcome, ClientError):
            raise outcome
        if not isinstance(outcome, Mapping):
            raise Internal("the answer to a watch is no map")
        return outcome

    def _look_again(self, key: bytes, seconds: float) -> None:
        at = self._clock() + seconds
        if at < self._look_at.get(key, inf):
            self._look_at[key] = at
            heappush(self._looks, (at, key))

    def _due(self) -> list[bytes]:
        now, found = self._clock(), list[bytes]()
        while self._looks and self._looks[0][0] <= now:
            at, key = heappop(self._looks)
            if self._look_at.get(key) == at:
                del self._look_at[key]
                found.append(key)
        return found

    def _read(self, keys: Sequence[bytes]) -> Steps:
        """Read keys, and note what is news."""
        for start in range(0, len(keys), _READ_TOGETHER):
            part = keys[start : start + _READ_TOGETHER]
            outcomes = yield requests.gets(self._make, self._told.terms, part, {"with_ttl": True})
            count = len(self._told.news)
            for key, outcome in zip(part, outcomes, strict=True):
                if isinstance(outcome, ClientError):
                    raise outcome
                reply = cast("GetReply", outcome)
                if lives := [life for life in reply.ttls_ms if life is not None]:
                    self._look_again(key, min(lives) / 1000)
                if not self._told.take(key, reply, tells=self._tells, may_be_older=self._may_be_older):
                    self._look_again(key, _AGAIN_SECONDS)
            if len(self._told.news) > count:
                self._changed_at = self._clock()
