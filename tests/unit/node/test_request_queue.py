"""The request queue is bounded and fair, lets bursts wait, and sheds a lasting overload early."""

from __future__ import annotations

from collections import Counter, deque
from itertools import count

import pytest

from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.node.request_queue import RESERVED_REQUESTS, RequestQueue
from kvbus.wire.cbor import dumps
from tests.unit.core.manual_replies import Desk

STEP = 0.01
BATCH = 50


class Server:
    """A queue in front of replicas that complete ``rate`` keys per second, each after ``delay`` more seconds.

    By default, the capacity is one batch per step.
    """

    def __init__(self, rate=BATCH / STEP, delay=0.0):
        self.desk = Desk()
        self.parser = self.desk.request_parser
        self.rest_seconds, self.is_lagging = 0.0, False
        self.queue = RequestQueue(
            self.parser,
            lambda: 0,
            rest_seconds=lambda: self.rest_seconds,
            has_lagging_replica=lambda _: self.is_lagging,
        )
        self.rate, self.delay = rate, delay
        self.now = self.busy_until = 0.0
        self.ids, self.sent, self.started, self.results = count(), {}, deque(), {}

    def push(self, client, body=b""):
        return self.queue.push(ClientOrigin(client, False), body, self.now)

    def send(self, keys=BATCH, client=b"heavy", deadline_ms=2000, padding=0, **fields):
        number = next(self.ids)
        self.sent[number] = self.now
        names = [b"%d/%d" % (number, index) + bytes(padding) for index in range(keys)]
        assert self.push(
            client, dumps({"id": number, "op": "mget", "keys": names, "deadline_ms": deadline_ms, **fields})
        )
        return number

    def finish(self, number, outcome):
        self.results[number] = outcome, self.now - self.sent[number]

    def run(self, seconds, batches_per_step=0):
        """Advance the time, and return the ids of the requests that were sent."""
        numbers = []
        for step in range(round(seconds / STEP)):
            numbers += [self.send() for _ in range(int((step + 1) * batches_per_step) - int(step * batches_per_step))]
            while self.started and self.started[0][0] <= self.now:
                _, call = self.started.popleft()
                self.desk.held.release([call], self.now)
                self.finish(call.id, "ok")
            while self.queue.dispatch(self.now, self.parser.add, self.parser.shed):
                for call in self.parser.drain_into(tick := Tick(self.now, 0)):
                    self.finish(call.id, "shed" if call.error.details.get("sustained") else "late")
                for call in dict.fromkeys(call for columns in tick.requests for call in columns.calls):
                    self.busy_until = max(self.busy_until, self.now) + call.remaining / self.rate
                    self.started.append((self.busy_until + self.delay, call))
            self.now += STEP
        return numbers

    def outcomes(self, numbers):
        return Counter(self.results[number][0] for number in numbers)

    def slowest(self, numbers):
        return max(self.results[number][1] for number in numbers)

    def next_tick(self):
        bodies = []
        self.queue.dispatch(self.now, lambda origin, body, *_: bodies.append(body), self.parser.shed)
        return bodies


def test_clients_share_a_tick_and_each_keeps_its_order():
    server = Server()
    flood = [b"%d" % number for number in range(1000)]
    for body in flood:
        server.push(b"flood", body)
    server.push(b"late", b"late")
    assert server.next_tick() == [*flood[:128], b"late", *flood[128:256]]


def test_full_queue_rejects_only_the_clients_that_filled_it(monkeypatch):
    monkeypatch.setattr("kvbus.node.request_queue.MAX_REQUESTS", 50)
    server = Server()
    assert [server.push(b"flood") for _ in range(51)] == [True] * 50 + [False]
    assert [server.push(b"polite") for _ in range(RESERVED_REQUESTS + 1)] == [True] * RESERVED_REQUESTS + [False]


def test_queue_at_its_byte_limit_leaves_other_clients_an_allowance(monkeypatch):
    monkeypatch.setattr("kvbus.node.request_queue.MAX_BYTES", 1000)
    monkeypatch.setattr("kvbus.node.request_queue.RESERVED_BYTES", 100)
    server = Server()
    for _ in range(3):
        assert server.push(b"flood", bytes(1000))
        assert not server.push(b"flood", b"1")
        assert server.push(b"polite", bytes(60))
        assert not server.push(b"polite", bytes(60))
        assert not server.push(b"another", bytes(101))
        assert [len(body) for body in server.next_tick()] == [1000, 60]


def test_new_clients_cannot_exceed_twice_the_queue_limit(monkeypatch):
    monkeypatch.setattr("kvbus.node.request_queue.MAX_REQUESTS", 50)
    server = Server()
    assert [server.push(b"%d" % number) for number in range(101)] == [True] * 100 + [False]
    monkeypatch.setattr("kvbus.node.request_queue.MAX_REQUESTS", 1000)
    monkeypatch.setattr("kvbus.node.request_queue.MAX_BYTES", 100)
    assert [server.push(b"c%d" % number, bytes(90)) for number in range(3)] == [True, True, False]


@pytest.mark.parametrize("field", ["op", "ks", "limit", "deadline_ms", "keys"])
@pytest.mark.parametrize("value", [[], {}, -1, 0, b"\xff"])
def test_invalid_request_gets_its_error_from_the_parser(field, value):
    server = Server()
    server.push(b"client", dumps({"id": 1, "op": "scan", field: value}))
    server.queue.dispatch(0.0, server.parser.add, server.parser.shed)
    assert [call.error.code for call in server.parser.refused] == ["bad_request"]


@pytest.mark.parametrize("load", [1.5, 4])
def test_lasting_overload_is_shed_early_at_full_goodput(load):
    server = Server()
    server.run(2.5, load)
    during = server.run(2, load)
    server.run(1, 0.5)
    after = server.run(0.5, 0.5)
    server.run(0.1)
    assert server.outcomes(during)["ok"] >= 190
    assert set(server.outcomes(during)) == {"ok", "shed"}
    assert server.slowest(during) < 0.6
    assert server.outcomes(after) == {"ok": 25}
    assert server.slowest(after) < 0.05


def test_burst_may_use_most_of_its_deadline_even_after_an_overload():
    server = Server()
    server.run(2.5, 2)
    server.run(2.5)
    burst = [server.send() for _ in range(90)]
    impatient = server.send(1, deadline_ms=100)
    burst += [server.send() for _ in range(90)]
    server.run(2)
    assert server.outcomes(burst) == {"ok": 180}
    assert server.outcomes([impatient]) == {"late": 1}


def test_long_queue_that_does_not_grow_is_not_shed():
    server = Server()
    numbers = [server.send() for _ in range(140)] + server.run(5, 1)
    server.run(2)
    assert server.outcomes(numbers) == {"ok": 640}


@pytest.mark.parametrize("light", [{"client": b"light"}, {"ks": "ledger"}, {"keys": 1, "deadline_ms": 1000}])
def test_light_requests_are_served_during_an_overload(light):
    server, numbers = Server(), []
    server.run(2.5, 3)
    for _ in range(10):
        numbers.append(server.send(**light))
        server.run(0.1, 3)
    server.run(1)
    assert server.outcomes(numbers) == {"ok": 10}
    assert server.slowest(numbers) < 0.6


@pytest.mark.parametrize("delay", [0.1, 0.25, 1.0])
def test_window_grows_on_a_slow_disk_or_link(delay):
    server = Server(rate=50_000, delay=delay)
    burst = [server.send(250, deadline_ms=5000) for _ in range(120)]
    server.run(4.5)
    assert server.outcomes(burst) == {"ok": 120}


def send_bulk(server, deadline_ms):
    """Send 128 KB to a server whose storage engine demands a pause of half a second."""
    server.rest_seconds = 0.5
    return server.send(deadline_ms=deadline_ms, keys=128, padding=1000)


def test_storage_backlog_paces_a_bulk_flow_but_no_light_flow():
    server = Server()
    bulk, light = [send_bulk(server, 60_000) for _ in range(4)], []
    for _ in range(40):
        light.append(server.send(1, b"light"))
        server.run(0.1)
    assert server.outcomes(bulk + light) == {"ok": 44}
    assert 2.8 < server.slowest(bulk) < 3.2
    assert server.slowest(light) < 0.06
    assert server.queue.is_required()


def test_pacing_spares_a_short_deadline_behind_a_bulk_request():
    server = Server()
    numbers = [send_bulk(server, 60_000), send_bulk(server, 60_000), server.send(1, deadline_ms=800)]
    server.run(0.2)
    assert server.outcomes(numbers) == {"ok": 3}


def test_pacing_ends_with_the_storage_backlog():
    server = Server()
    bulk = [send_bulk(server, 60_000) for _ in range(2)]
    server.run(0.2)
    assert list(server.results) == bulk[:1]
    server.rest_seconds = 0.0
    server.run(0.1)
    assert list(server.results) == bulk


def test_lagging_replica_holds_only_the_overloaded_flows():
    server = Server()
    server.is_lagging = True
    normal = server.run(1, 0.5)
    server.run(4, 4)
    light, heavy = server.send(1, b"light"), server.run(0.5, 4)
    server.run(0.5, 4)
    assert server.outcomes([*normal, light]).keys() == {"ok"}
    assert server.outcomes(heavy).keys() == {"shed"}
