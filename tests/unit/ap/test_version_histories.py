"""Random histories of one key, checked by an oracle that does not use dots.

Three clients use three replicas. They put and delete blindly, with the context of an earlier get, or with the context
of one of their own earlier puts. Messages between replicas are delayed and reordered, but all are eventually delivered.
Replicas restart cleanly and uncleanly, and an unclean restart may lose the log append of the put in flight.

For each write, the oracle keeps a bit mask of the writes that the client had been shown. A write may disappear only if
another write had seen it. The last tests show that the checker detects injected bugs.
"""

from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from random import Random
from typing import NamedTuple

import pytest

from kvbus_modes.ap.versions.context import Actor, Context, Dot, join_all
from kvbus_modes.ap.versions.record import spans
from kvbus_modes.ap.versions.siblings import EpochLease, coordinate, merge, read

pytestmark = pytest.mark.tier("data")


HISTORIES = 6_000
LONG_HISTORIES = 60
REPLICAS = range(3)
CLIENTS = range(3)
CAP = 100

type Restart = Callable[[EpochLease], None]
type Reply = Callable[[bytes, bytes], bytes]
"""Computes the context that the client receives from the reply's context and the record."""


class Token(NamedTuple):
    """A context that a client holds, and the writes that it was shown with it."""

    context: bytes
    seen: int


BLIND = Token(b"", 0)


def as_it_is(reply: bytes, _record: bytes) -> bytes:
    return reply


def plain_vector(reply: bytes, _record: bytes) -> bytes:
    """Claim every dot below each actor's latest one, like a plain version vector."""
    latest: list[tuple[Actor, int]] = list(Context.from_bytes(reply).latest())
    return join_all((), [(actor, counter) for actor, last in latest for counter in range(1, last + 1)]).to_bytes()


def clock_of_the_record(_reply: bytes, record: bytes) -> bytes:
    return read(record, 0)[1]


def go_on_as_before(_lease: EpochLease) -> None:
    """Continue the old epochs after an unclean restart."""


class History:
    """One random history. ``faults`` lists the violations that the checker found."""

    DELETE_RATE, CRASH_RATE = 0.15, 0.08

    def __init__(self, seed: int, reply: Reply = as_it_is, restart: Restart = EpochLease.end) -> None:
        self.random = Random(seed)
        self.reply = reply
        self.restart = restart
        self.records: list[bytes | None] = [None for _ in REPLICAS]
        self.leases = [EpochLease(server, 1, 1_000) for server in (1, 2, 3)]
        self.tokens: list[list[Token]] = [[BLIND] for _ in CLIENTS]
        self.in_flight: list[tuple[int, bytes, int]] = []
        self.dots: dict[Dot, int] = {}
        self.faults: list[str] = []
        # The oracle records the writes that each write had seen, the deletes, and the writes that each replica
        # received.
        self.seen: list[int] = []
        self.deletes = 0
        self.heard = [0 for _ in REPLICAS]

    def run(self) -> list[str]:
        """Run the history, deliver all messages, check the replicas and return the violations."""
        self.act()
        while self.in_flight:
            self.deliver_one()
        for replica in REPLICAS:
            self.judge(replica)
        if len(set(self.records)) > 1:
            self.faults.append("replicas differ")
        return self.faults

    def act(self) -> None:
        random = self.random
        for _ in range(random.randrange(4, 14)):
            kind = random.random()
            if kind < 0.6:
                self.write(random.randrange(3), random.randrange(3))
            elif kind < 0.8:
                self.get(random.randrange(3), random.randrange(3))
            elif kind < 0.9:
                self.restart(self.leases[random.randrange(3)])
            else:
                self.restart_cleanly(random.randrange(3))
            while self.in_flight and random.random() < 0.5:
                self.deliver_one()

    def choose_token(self, client: int) -> Token:
        return BLIND if self.random.random() < 0.35 else self.random.choice(self.tokens[client])

    def write(self, client: int, replica: int) -> None:
        token = self.choose_token(client)
        write = len(self.seen)
        deletes = self.random.random() < self.DELETE_RATE
        before, lease = self.records[replica], self.leases[replica]
        value = None if deletes else b"%d" % write
        record, reply = coordinate(before, token.context, value, None, write, lease, CAP)
        self.note_dot(before, record, write)

        bit = 1 << write
        # The write also replaces its coordinator's tombstones and the writes that they had deleted.
        seen = token.seen
        for deleted in members(self.live(replica) & self.deletes):
            seen |= 1 << deleted | self.seen[deleted]
        self.seen.append(seen)
        self.deletes |= bit if deletes else 0
        heard = self.heard[replica] | bit
        others = [other for other in REPLICAS if other != replica]
        if self.random.random() < self.CRASH_RATE:
            # The peers received the record, but the local append was lost and the client gets no reply. Repair restores
            # it.
            self.restart(lease)
            others.append(replica)
        else:
            self.records[replica], self.heard[replica] = record, heard
            self.tokens[client].append(Token(self.reply(reply, record), seen | bit))
        self.in_flight.extend((other, record, heard) for other in others)

    def get(self, client: int, replica: int) -> None:
        record = self.records[replica]
        if record is None:
            return
        self.judge(replica)
        shown = self.heard[replica]
        for write in members(shown):
            shown |= self.seen[write]
        self.tokens[client].append(Token(read(record, 0)[1], shown))

    def restart_cleanly(self, replica: int) -> None:
        old = self.leases[replica]
        self.leases[replica] = EpochLease(old.server, old.next_epoch, old.last_epoch)
        self.leases[replica].floor = old.floor

    def deliver_one(self) -> None:
        target, record, heard = self.in_flight.pop(self.random.randrange(len(self.in_flight)))
        current = self.records[target]
        self.records[target] = record if current is None else merge(current, record)
        self.heard[target] |= heard

    def note_dot(self, before: bytes | None, after: bytes, write: int) -> None:
        known = [span.dot for span in spans(before)] if before is not None else []
        (dot,) = [span.dot for span in spans(after) if span.dot not in known]
        if self.dots.setdefault(dot, write) != write:
            self.faults.append("dot issued twice")

    def live(self, replica: int) -> int:
        """Return the writes and deletes that the replica received and that none of the others had seen."""
        overwritten = 0
        for write in members(self.heard[replica]):
            overwritten |= self.seen[write]
        return self.heard[replica] & ~overwritten

    def judge(self, replica: int) -> None:
        """Compare the replica's values with the writes that it received and that none of the others had seen."""
        record, heard = self.records[replica], self.heard[replica]
        if record is None:
            if heard:
                self.faults.append("write lost")
            return
        live = self.live(replica)
        present = 0
        for value in read(record, 0)[0]:
            present |= 1 << int(value)
        expected = live & ~self.deletes
        if expected & ~present:
            self.faults.append("write lost")
        if present & ~expected:
            self.faults.append("overwritten or deleted write is back")
        if len(spans(record)) != live.bit_count():
            self.faults.append("wrong number of siblings")


class LongHistory(History):
    """A history whose clients write in bursts, mostly with the context of their last reply, which leaves gaps."""

    DELETE_RATE, CRASH_RATE = 0.01, 0.005

    def act(self) -> None:
        random = self.random
        missed: list[tuple[int, bytes, int]] = []
        while len(self.seen) < 150:
            client, coordinators = random.choice(CLIENTS), random.sample(REPLICAS, random.choice((1, 1, 2)))
            absent = random.choice((*REPLICAS, None, None))
            if random.random() < 0.15:
                self.get(client, random.choice(REPLICAS))
            if random.random() < 0.2:
                self.restart(random.choice(self.leases))
            for _ in range(random.choice((1, 1, 5, 40))):
                self.write(client, replica := random.choice(coordinators))
                self.judge(replica)
                missed += [message for message in self.in_flight if message[0] == absent]
                self.in_flight = [message for message in self.in_flight if message[0] != absent]
                while self.in_flight and random.random() < 0.7:
                    self.deliver_one()
        self.in_flight += missed

    def choose_token(self, client: int) -> Token:
        return super().choose_token(client) if self.random.random() < 0.02 else self.tokens[client][-1]


def members(mask: int) -> list[int]:
    return [write for write in range(mask.bit_length()) if mask >> write & 1]


def faults_in(
    seeds: range, reply: Reply = as_it_is, restart: Restart = EpochLease.end, kind: type[History] = History
) -> Counter[str]:
    """Return the number of histories that show each kind of violation."""
    found: Counter[str] = Counter()
    for seed in seeds:
        found.update(set(kind(seed, reply, restart).run()))
    return found


def test_no_history_loses_an_unseen_write_or_repeats_a_dot() -> None:
    # A second process runs half of the histories, because most machines have a second core.
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        second_half = pool.submit(faults_in, range(HISTORIES // 2, HISTORIES))
        found = faults_in(range(HISTORIES // 2)) + second_half.result()
    assert found == Counter()


def test_no_long_history_loses_an_unseen_write_or_repeats_a_dot() -> None:
    assert faults_in(range(LONG_HISTORIES), kind=LongHistory) == Counter()


def test_histories_cover_the_intended_cases() -> None:
    """Siblings, deletes, several epochs of a server, and contexts with single dots all occur often."""
    features: Counter[str] = Counter()
    for seed in range(300):
        history = History(seed)
        history.run()
        record = history.records[0]
        features["siblings at the end"] += record is not None and len(spans(record)) > 1
        features["deletes"] += bool(history.deletes)
        features["two epochs of a server"] += len({actor for actor, _ in history.dots}) > len(
            {server for (server, _), _ in history.dots}
        )
        contexts = [token.context for tokens in history.tokens for token in tokens if token.context]
        features["single dots"] += any(len(context) > 5 + 20 * context[1] for context in contexts)
    assert all(features[name] >= 30 for name in features), features
    assert len(features) == 4


@pytest.mark.parametrize("reply", [plain_vector, clock_of_the_record])
def test_checker_detects_lost_writes_when_a_reply_context_covers_too_much(reply: Reply) -> None:
    assert faults_in(range(300), reply=reply)["write lost"] >= 10


def test_checker_detects_lost_writes_when_live_siblings_close_the_gaps() -> None:
    def with_live_siblings(reply: bytes, record: bytes) -> bytes:
        has_many_gaps = sum(len(singles) for _, singles in Context.from_bytes(reply).events.values()) >= 16
        return clock_of_the_record(reply, record) if has_many_gaps else reply

    assert faults_in(range(10), reply=with_live_siblings, kind=LongHistory)["write lost"] >= 5


def test_checker_detects_a_reused_dot_when_a_crash_keeps_the_old_epoch() -> None:
    found = faults_in(range(1_000), restart=go_on_as_before)
    assert found["dot issued twice"] >= 3
    assert found["write lost"] >= 1
