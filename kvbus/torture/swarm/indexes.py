"""The index workload: clients write and query tickets, while an operator drops their indexes and adds them again."""

import json
from collections.abc import Mapping
from functools import partial
from math import inf
from random import Random
from typing import cast

from kvbus.core.indexes.definition import Definition, Field
from kvbus.core.keyspace import Keyspace
from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.indexes import Answer, Query, Ticket, Write, wrong_answers
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.swarm.session import Session, outcome_of

INDEXED_KEYSPACE = Keyspace(name="indexed", mode="cp", placement="tags")
_PREFIX = "t/{"
_PER_TAG = Definition(_PREFIX, [Field.plain("text:status"), Field.plain("number:rank")], per_tag=True)
_ACROSS_TAGS = Definition(_PREFIX, [Field.plain("number:rank")])
_TAGS, _STATUSES, _RANKS = (b"north", b"south", b"east"), ("open", "done"), range(-5, 6)
_KEYS = [[b"t/{%b}/%03d" % (tag, number) for number in range(0, 300, 70)] for tag in _TAGS]
_IDLE_KEYS = [key for number in range(300) if (key := b"t/{north}/%03d" % number) not in _KEYS[0]]
"""These keys make a backfill take several steps. Their rank is outside the ranges of most queries."""
_IDLE_RANK = 100
_TTLS_MS = (300, 600_000)
_REBUILD_SECONDS, _BURST_SECONDS, _BURST_WRITES = 6.0, 0.3, 8
_RETRY_SECONDS, _FINAL_ATTEMPTS = 0.5, 10


class IndexedTickets:
    """The clients and the operator of the keyspace ``INDEXED_KEYSPACE``."""

    def __init__(self, world: World, clients: dict[str, PlainClient], rng: Random, rate: float) -> None:
        self._world, self._rng, self._rate = world, rng, rate
        self._session = Session(world, clients, rng, INDEXED_KEYSPACE.name, INDEXED_KEYSPACE.mode)
        self._writes: dict[bytes, list[Write]] = {}
        self._answers: list[Answer] = []
        self._serial = 0

    def start(self, end: float) -> None:
        """Write, query and rebuild until the virtual time ``end``."""
        self._add_indexes(end)
        self._load(end)
        self._run_clients(end)
        self._world.timeline.at(self._world.timeline.now + _REBUILD_SECONDS / 2, partial(self._rebuild, end))

    def verdict(self) -> Verdict:
        """Query everything once more, and compare the replicas. Call this after the cluster has recovered."""
        world, problems = self._world, list[str]()
        queries = [Query(tag, status, _RANKS[0], 2 * _IDLE_RANK) for tag in _TAGS for status in _STATUSES]
        queries.append(Query(None, "", _RANKS[0], 2 * _IDLE_RANK))
        first = len(self._answers)
        for _ in range(_FINAL_ATTEMPTS):
            self._add_indexes(end=0)
            world.timeline.run(1)
            for query in queries:
                self._query(self._session.choose_member(), query, limit=1000)
            world.timeline.run(1)
            if not (
                queries := [each for each in queries if each not in [done.query for done in self._answers[first:]]]
            ):
                break
        else:
            problems.append(f"{queries[0]} has no answer in the end")
        if (converged := digests_converged(world.digests(INDEXED_KEYSPACE.name))).ok is False:
            problems.append(converged.reason)
        # A raised ``rev_base`` shows that the cluster has given up acknowledged writes.
        if not world.keyspace(INDEXED_KEYSPACE.name).rev_base:
            problems += wrong_answers(self._writes, self._answers)
        entries = world.client(keyspace=INDEXED_KEYSPACE.name).scan(with_values=True)
        stored = {each.key: [Write(_decoded(each.values[0]), 0, ended_at=0)] for each in entries}
        problems += wrong_answers(stored, self._answers[first:])
        return verdict_of("indexed", problems, "each query returned the matching records", len(self._answers))

    def _load(self, end: float) -> None:
        """Write the idle keys until that has succeeded."""
        timeline = self._world.timeline
        if timeline.now < end and all(each.ended_at == inf for each in self._writes.get(_IDLE_KEYS[0], ())):
            tickets = {key: self._ticket(_IDLE_RANK) for key in _IDLE_KEYS}
            self._send_write({"op": "mput", "keys": _IDLE_KEYS, "values": [*map(_encoded, tickets.values())]}, tickets)
            timeline.at(timeline.now + _RETRY_SECONDS, partial(self._load, end))

    def _add_indexes(self, end: float) -> None:
        for definition in (_PER_TAG, _ACROSS_TAGS):
            self._change({"add_index": definition.text}, end)

    def _change(self, fields: Fields, end: float) -> None:
        """Change the setting, and repeat that until a node has confirmed it or the time is ``end``."""
        timeline = self._world.timeline

        def on_reply(reply: Fields | None) -> None:
            if outcome_of(reply)[0] != "ok" and timeline.now < end:
                timeline.at(timeline.now + _RETRY_SECONDS, partial(self._change, fields, end))

        request = {"op": "admin.keyspace", "name": INDEXED_KEYSPACE.name, **fields}
        self._session.send(self._session.choose_member(), request, on_reply)

    def _rebuild(self, end: float) -> None:
        """Drop an index and add it again, with a burst of requests during its backfill."""
        rng, timeline = self._rng, self._world.timeline
        if (added_at := timeline.now + rng.random()) + _REBUILD_SECONDS / 2 >= end:
            return
        timeline.at(added_at + rng.uniform(0, 2 * _REBUILD_SECONDS), partial(self._rebuild, end))
        definition = rng.choice((_PER_TAG, _ACROSS_TAGS))
        self._change({"drop_index": definition.id}, end=0)
        timeline.at(added_at, partial(self._add_indexes, end))
        for action in [self._write, self._random_query] * _BURST_WRITES:
            timeline.at(added_at + rng.uniform(0, _BURST_SECONDS), action)

    def _run_clients(self, end: float) -> None:
        timeline = self._world.timeline
        if timeline.now < end:
            timeline.at(timeline.now + self._rng.expovariate(self._rate), partial(self._run_clients, end))
            self._rng.choice((self._write, self._random_query))()

    def _ticket(self, rank: int) -> Ticket:
        self._serial += 1
        return Ticket(self._rng.choice(_STATUSES), rank, self._serial)

    def _write(self) -> None:
        rng = self._rng
        (key, other), ticket, draw = rng.sample(rng.choice(_KEYS), 2), self._ticket(rng.choice(_RANKS)), rng.random()
        put: Fields = {"op": "put", "key": key, "value": _encoded(ticket)}
        if draw < 0.2:
            self._send_write({"op": "txn", "put": [[key, put["value"]]], "delete": [other]}, {key: ticket, other: None})
        elif draw < 0.3:
            self._send_write({"op": "delete", "key": key}, {key: None})
        elif draw < 0.4:
            self._send_write({"op": "touch", "key": key, "ttl_ms": rng.choice(_TTLS_MS)}, {key: None})
        elif draw < 0.5:
            self._send_write({**put, "ttl_ms": _TTLS_MS[0]}, {key: ticket})
        else:
            self._send_write(put, {key: ticket})

    def _send_write(self, fields: Fields, tickets: Mapping[bytes, Ticket | None]) -> None:
        session, has_ttl, is_touch = self._session, "ttl_ms" in fields, fields["op"] == "touch"
        writes = {key: Write(ticket, session.now, has_ttl, is_touch) for key, ticket in tickets.items()}
        for key, write in writes.items():
            self._writes.setdefault(key, []).append(write)

        def on_reply(reply: Fields | None) -> None:
            outcome = outcome_of(reply)[0]
            for key, write in writes.items():
                if outcome == "failed":
                    self._writes[key].remove(write)
                elif reply is not None and outcome == "ok" and not reply.get("errors"):
                    write.ended_at = session.now

        session.send(session.choose_node(), fields, on_reply)

    def _random_query(self) -> None:
        rng = self._rng
        start, end = rng.choice((_RANKS[0], _RANKS[0], _RANKS[2])), rng.choice((*_RANKS[3:], 2 * _IDLE_RANK))
        query = Query(rng.choice((*_TAGS, None, None)), rng.choice(_STATUSES), start, end, rng.random() < 0.3)
        self._query(self._session.choose_node(), query, limit=rng.choice((0, 2, 20)))

    def _query(self, node: str, query: Query, limit: int) -> None:
        """Ask for a first page, or for a count if ``limit`` is 0."""
        index: dict[str, object] = {"id": _ACROSS_TAGS.id, "start": b"%d" % query.start, "end": b"%d" % query.end}
        prefix, started_at = _PREFIX.encode(), self._session.now
        if query.tag is not None:
            prefix += query.tag + b"}"
            index |= {"id": _PER_TAG.id, "equal": [json.dumps(query.status).encode()]}

        def on_reply(reply: Fields | None) -> None:
            if reply is not None and reply["ok"]:
                rows, count = _rows(reply) if limit else None, cast("int", reply.get("count", 0))
                self._answers.append(Answer(query, started_at, self._session.now, rows, count, not reply["cursor"]))

        fields = {"op": "scan", "prefix": prefix, "limit": limit or 1, "reverse": query.reverse, "with_values": True}
        self._session.send(node, {**fields, "index": {**index, "count": not limit}}, on_reply)


def _encoded(ticket: Ticket) -> bytes:
    return json.dumps(ticket._asdict()).encode()


def _decoded(value: bytes) -> Ticket:
    return Ticket(**json.loads(value))


def _rows(reply: Fields) -> list[tuple[bytes, Ticket]]:
    rows = zip(cast("list[bytes]", reply["keys"]), cast("list[list[bytes]]", reply["values"]), strict=True)
    return [(key, _decoded(value)) for key, (value,) in rows]
