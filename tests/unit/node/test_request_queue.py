"""The request queue is bounded and fair, lets bursts wait, and sheds a lasting overload early."""

from collections import Counter
from heapq import heappop, heappush
from itertools import count

import pytest

from kvbus.core.flow_control.storage_budget import StorageBudget
from kvbus.core.metrics import Limit
from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.node.flow_control.request_queue import RESERVED_REQUESTS, TICK_COST, RequestQueue
from kvbus.wire.cbor import decode_map, dumps
from tests.unit.core.manual_replies import ManualReplies

pytestmark = pytest.mark.tier("data")


STEP = 0.01
BATCH = 50


class Server:
    """A queue in front of replicas that complete ``rate`` keys per second, each after ``delay`` more seconds.

    By default, the capacity is one batch per step. The requests of the clients in ``stalled`` never complete.
    """

    def __init__(self, rate=BATCH / STEP, delay=0.0):
        self.manual, self.budget, self.rest_seconds = ManualReplies(most=10_000), StorageBudget(), 0.0
        self.parser, self.limited = self.manual.request_parser, self.manual.metrics.limited_requests
        self.queue = RequestQueue(self.parser, self.budget, self.manual.metrics, TICK_COST)
        self.rate, self.delay, self.stalled = rate, delay, set()
        self.now = self.busy_until = 0.0
        self.ids, self.sent, self.started, self.results = count(), {}, [], {}

    def push(self, client, body=b""):
        """Offer a request between two ticks, so that it cannot start at once."""
        return self.queue.add(ClientOrigin(client, False), body, self.now)

    def send(self, keys=BATCH, client=b"heavy", deadline_ms=2000, op="mget", **fields):
        number = next(self.ids)
        self.sent[number] = self.now
        names = keys if isinstance(keys, list) else [b"%d/%d" % (number, index) for index in range(keys)]
        if op == "mput":
            fields["values"] = [bytes(1000)] * len(names)
        self.push(client, dumps({"id": number, "op": op, "keys": names, "deadline_ms": deadline_ms, **fields}))
        return number

    def finish(self, number, outcome):
        self.results[number] = outcome, self.now - self.sent[number]

    def run(self, seconds, batches_per_step=0):
        """Advance the time, and return the ids of the requests that were sent."""
        numbers = []
        for step in range(round(seconds / STEP)):
            self.budget.update(self.rest_seconds, self.now)
            numbers += [self.send() for _ in range(int((step + 1) * batches_per_step) - int(step * batches_per_step))]
            while self.started and self.started[0][0] <= self.now:
                *_, call = heappop(self.started)
                self.queue.finish([call], self.now)
                self.start(self.manual.held.release([call], self.now))
                self.finish(call.id, "ok")
            while self.queue.count and self.tick():
                pass
            while self.queue.refusals:
                reply = decode_map(self.queue.refusals.pop()[1])
                self.finish(reply["id"], "shed" if reply["error"].get("sustained") else "late")
            self.now += STEP
        return numbers

    def run_pool(self, seconds, workers, pending, batches_per_step=0):
        """Keep one batch per worker in flight. ``pending`` has each worker's last request. A refusal causes a pause."""
        numbers = []
        for _ in range(round(seconds / STEP)):
            for worker in range(workers):
                outcome, took = self.results.get(last := pending.get(worker), ("pending", 0))
                has_paused = outcome in ("shed", "late") and self.now > self.sent[last] + took + 0.1
                if last is None or outcome == "ok" or has_paused:
                    pending[worker] = self.send()
                    numbers.append(pending[worker])
            self.run(STEP, batches_per_step)
        return numbers

    def tick(self):
        self.queue.begin_tick(self.now)
        has_more = self.queue.dispatch(self.now)
        self.parser.drain_into(tick := Tick(self.now, 0))
        self.start(tick.requests, tick.scans)
        return has_more

    def start(self, requests, scans=()):
        calls = [*dict.fromkeys(call for columns in requests for call in columns.calls), *(each.call for each in scans)]
        for call in calls:
            if call.origin.routing_id not in self.stalled:
                self.busy_until = max(self.busy_until, self.now) + call.cost / self.rate
                heappush(self.started, (self.busy_until + self.delay, call.id, call))

    def outcomes(self, numbers):
        return Counter(self.results[number][0] for number in numbers)

    def slowest(self, numbers):
        return max(self.results[number][1] for number in numbers)

    def next_tick(self):
        """Return the bodies of the requests that the next tick starts."""
        bodies = []
        self.parser.add = lambda origin, body, waited_ms: bodies.append(body)
        self.queue.begin_tick(self.now)
        self.queue.dispatch(self.now)
        return bodies


def test_node_without_a_backlog_starts_one_tick_of_requests_at_once():
    server = Server()
    server.queue.begin_tick(0.0)
    for _ in range(10):
        server.send()
    assert (server.queue.in_flight, server.queue.count) == (6 * BATCH, 4)
    server.run(0.2)
    assert (server.queue.in_flight, server.queue.count) == (0, 0)


def test_clients_share_a_tick_and_each_keeps_its_order():
    server = Server()
    flood = [b"%d" % number for number in range(1000)]
    for body in flood:
        server.push(b"flood", body)
    server.push(b"late", b"late")
    assert server.next_tick() == [b"late", *flood[:255]]


def test_light_client_does_not_wait_for_the_turns_of_clients_with_large_batches():
    server = Server()
    for number in range(3):
        server.send(TICK_COST, b"%d" % number)
    light = server.send(1, b"light")
    assert decode_map(server.next_tick()[0])["id"] == light


def test_few_queued_requests_of_a_light_client_share_one_turn_among_many_clients():
    server = Server()
    for _ in range(3):
        server.push(b"light", b"light")
    for number in range(400):
        server.send(TICK_COST, b"%d" % number)
    assert server.next_tick().count(b"light") == 3


def test_many_light_clients_do_not_starve_a_batch():
    server = Server()
    batch = server.send()
    for number in range(500):
        server.send(1, b"%d" % number)
    assert batch in [decode_map(body)["id"] for body in server.next_tick()]


def test_full_queue_rejects_only_the_clients_that_filled_it(monkeypatch):
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_REQUESTS", 50)
    server = Server()
    assert [server.push(b"flood") for _ in range(51)] == [True] * 50 + [False]
    assert [server.push(b"polite") for _ in range(RESERVED_REQUESTS + 1)] == [True] * RESERVED_REQUESTS + [False]


def test_queue_at_its_byte_limit_leaves_other_clients_an_allowance(monkeypatch):
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_BYTES", 1000)
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.RESERVED_BYTES", 100)
    server = Server()
    for _ in range(3):
        assert server.push(b"flood", bytes(1000))
        assert not server.push(b"flood", b"1")
        assert server.push(b"polite", bytes(60))
        assert not server.push(b"polite", bytes(60))
        assert not server.push(b"another", bytes(101))
        assert sorted(len(body) for body in server.next_tick()) == [60, 1000]


def test_new_clients_cannot_exceed_twice_the_queue_limit(monkeypatch):
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_REQUESTS", 50)
    server = Server()
    assert [server.push(b"%d" % number) for number in range(101)] == [True] * 100 + [False]
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_REQUESTS", 1000)
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_BYTES", 100)
    server.queue.max_bytes = 100
    assert [server.push(b"c%d" % number, bytes(90)) for number in range(3)] == [True, True, False]


@pytest.mark.parametrize("field", ["op", "ks", "limit", "deadline_ms", "keys"])
@pytest.mark.parametrize("value", [[], {}, -1, 0, b"\xff"])
def test_invalid_request_gets_its_error_from_the_parser(field, value):
    server = Server()
    server.push(b"client", dumps({"id": 1, "op": "scan", field: value}))
    server.queue.dispatch(0.0)
    assert [call.error.code for call in server.parser.refused] == ["bad_request"]


@pytest.mark.parametrize("load", [1.5, 4])
def test_lasting_overload_is_shed_early_at_full_goodput(load):
    server = Server()
    server.run(2.5, load)
    during = server.run(8, load)
    server.run(3, 0.5)
    after = server.run(0.5, 0.5)
    server.run(0.1)
    assert server.outcomes(during)["ok"] >= 760
    assert set(server.outcomes(during)) == {"ok", "shed"}
    assert server.slowest(during) < 1, "accepted requests take at most half of their deadline"
    assert server.outcomes(after) == {"ok": 25}
    assert server.slowest(after) < 0.05


def test_light_client_is_not_shed_when_long_ticks_bunch_its_requests():
    server, light = Server(), []
    server.run(2.5, 4)
    for requests in (1, 2, 10, 30):
        light += [server.send(1, client=b"light")]
        server.now += 0.25
        light += [server.send(1, client=b"light") for _ in range(requests)]
        server.run(STEP, 4)
    server.run(2)
    assert server.outcomes(light).keys() == {"ok"}


@pytest.mark.parametrize("workers", [50, 130])
def test_pool_is_served_without_refusals_soon_after_a_spike(workers):
    server, pending = Server(), {}
    before = server.run_pool(4, workers, pending)
    server.run_pool(2, workers, pending)
    spike = server.run_pool(4, workers, pending, batches_per_step=3)
    server.run_pool(3, workers, pending)
    after = server.run_pool(4, workers, pending)
    server.run(2)
    assert server.outcomes(before + after).keys() == {"ok"}
    assert server.outcomes(spike)["shed"] > 100


def test_overloaded_flow_refuses_single_keys_on_arrival_with_their_ids():
    server = Server()
    server.run(2.1, 4)
    server.queue.begin_tick(server.now)
    while server.push(b"heavy", dumps({"id": 1, "op": "mget", "keys": [b"k"] * BATCH})):
        pass
    assert server.push(b"heavy", dumps({"id": 7, "op": "get", "key": b"k"})), "a small request is spared"
    singles = Server(rate=1000)
    for step in range(200):
        for index in range(40):
            singles.sent[number := step * 40 + index] = singles.now
            singles.push(b"one", dumps({"id": number, "op": "get", "key": b"%d" % number, "deadline_ms": 2000}))
        singles.run(STEP)
    refused = [number for number in range(7600, 8000) if singles.results.get(number) == ("shed", 0.0)]
    assert len(refused) > 200


def test_burst_may_use_most_of_its_deadline_even_after_an_overload():
    server = Server()
    server.run(2.5, 2)
    server.run(1.5)
    burst = [server.send() for _ in range(90)]
    impatient = server.send(1, deadline_ms=100)
    burst += [server.send() for _ in range(90)]
    server.run(2)
    assert server.outcomes(burst) == {"ok": 180}
    assert server.outcomes([impatient]) == {"shed": 1}, "the node cannot know yet that the overload is over"


def test_draining_queue_is_not_shed_when_its_impatient_requests_run_out_of_time():
    server = Server()
    patient = [server.send() for _ in range(150)]
    for _ in range(50):
        patient += server.run(0.1, 0.9)
        server.send(1, deadline_ms=1000)
    server.run(2)
    assert server.outcomes(patient).keys() == {"ok"}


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


def test_busy_node_does_not_mistake_its_long_ticks_for_a_slow_path(monkeypatch):
    monkeypatch.setitem(globals(), "STEP", 0.05)
    server, light = Server(rate=4000), []
    server.busy_until = 0.2
    for _ in range(20):
        server.run(0.2, 8)
        light.append(server.send(1, b"light"))
    server.run(2)
    assert server.slowest(light) < 0.36, "the smallest window holds 0.26 s of work"


def test_burst_over_a_long_link_completes_within_a_short_deadline():
    server = Server(rate=100_000, delay=0.5)
    burst = [server.send(500, deadline_ms=1500) for _ in range(16)]
    server.run(1.3)
    assert server.outcomes(burst) == {"ok": 16}


def test_window_grows_when_a_fast_path_becomes_slow():
    server = Server(rate=50_000)
    server.run(0.5, 12)
    server.delay = 0.25
    numbers = server.run(8, 2)
    server.run(2)
    assert server.outcomes(numbers[-400:]) == {"ok": 400}


def test_overloaded_flow_of_slow_requests_keeps_its_goodput_and_its_window_stays_small():
    server, numbers = Server(rate=4000), []
    for _ in range(160):
        numbers.append(server.send(1000))
        server.run(0.1)
    server.run(3)
    assert server.outcomes(numbers)["ok"] >= 64
    assert server.slowest(numbers[80:]) < 2


def test_light_client_does_not_wait_for_a_full_window():
    server = Server()
    server.stalled = {b"%d" % number for number in range(100)}
    for client in sorted(server.stalled):
        server.send(500, client, deadline_ms=60_000)
    server.run(0.1)
    light = server.send(1, b"light", deadline_ms=60_000)
    server.run(0.05)
    assert server.outcomes([light]) == {"ok": 1}


def test_ticks_start_less_work_while_a_flood_arrives():
    server = Server()
    server.push(b"flood")
    server.queue.begin_tick(0.0)
    for _ in range(2000):
        server.push(b"flood")
    server.queue.dispatch(0.0)
    assert server.queue.count == 2001 - TICK_COST // 8


def test_long_stall_leaves_most_requests_in_the_queue_where_their_refusal_is_definite():
    server = Server()
    server.stalled = {b"heavy"}
    burst = [server.send(500) for _ in range(100)]
    server.run(2)
    assert server.outcomes(number for number in burst if number in server.results)["late"] >= 80


def test_scans_use_the_window_and_spare_light_clients():
    server = Server(rate=20_000)
    for number in range(64):
        server.sent[f"s{number}".encode()] = 0.0
        server.push(b"%d" % number, dumps({"id": b"s%d" % number, "op": "scan", "limit": 1}))
    server.run(0.5)
    light = server.send(1, b"light")
    server.run(0.3)
    assert server.slowest([light]) < 0.2
    assert server.limited[Limit.WINDOW] > 0


def test_node_whose_window_never_fills_leaves_time_for_the_requests_that_it_starts():
    server = Server(delay=0.4)
    server.send(1)
    server.run(0.5)
    late = server.send(1)
    server.now += 1.7
    server.run(0.5)
    assert server.outcomes([late]) == {"late": 1}


def test_request_that_runs_out_of_time_between_two_overloads_is_not_refused_as_a_burst():
    server = Server()
    server.run(4.2, 2)
    impatient = server.send(1, deadline_ms=100)
    server.run(1, 2)
    assert server.outcomes([impatient]) == {"shed": 1}


def test_scans_that_complete_nothing_do_not_double_the_window():
    server = Server()
    server.stalled = {b"heavy"}
    for number in range(16):
        server.push(b"heavy", dumps({"id": number, "op": "scan"}))
    server.run(2)
    assert server.queue.count == 14


@pytest.mark.parametrize("keys", [1, BATCH])
@pytest.mark.parametrize("scans", [2, 16])
def test_stalled_scans_do_not_delay_the_other_requests_of_their_connection(scans, keys):
    server = Server()
    server.stalled = {b"heavy"}
    for number in range(scans):
        server.push(b"heavy", dumps({"id": b"s%d" % number, "op": "scan"}))
    server.run(0.1)
    server.stalled = set()
    put = server.send(keys, op="mput")
    server.run(0.05)
    assert put in server.results
    assert server.outcomes([put]) == {"ok": 1}


def test_client_whose_requests_stall_leaves_room_in_the_window():
    server = Server(rate=50_000)
    server.stalled = {b"stuck"}
    for _ in range(400):
        server.send(client=b"stuck", deadline_ms=60_000)
    server.run(0.1)
    others = [server.send(250, deadline_ms=60_000) for _ in range(20)]
    server.run(0.5)
    assert server.outcomes(others) == {"ok": 20}


def behind():
    """Return a server whose storage budget is 128 KiB per second."""
    server = Server()
    server.rest_seconds = 0.5
    return server


def send_bulk(server, keys=128, client=b"heavy"):
    return server.send(keys, client, 60_000, "mput")


@pytest.mark.parametrize("clients", [1, 4])
def test_writers_share_one_storage_budget_and_a_light_writer_does_not_wait(clients):
    server = behind()
    bulk, light = [send_bulk(server, 32, b"%d" % (number % clients)) for number in range(16)], []
    for _ in range(50):
        light.append(server.send(1, b"light", op="mput"))
        server.run(0.1)
    assert server.outcomes(bulk + light) == {"ok": 66}
    assert 2.8 < server.slowest(bulk) < 4.5
    assert server.slowest(light) < 0.06
    assert server.limited[Limit.STORAGE] >= 12


def test_writers_cannot_all_start_a_huge_write_on_credit():
    budget, size_bytes = StorageBudget(), 10 << 20
    budget.update((64 << 10) / size_bytes, now=0.0)
    assert [budget.try_write(writer, size_bytes, 0.0) for writer in "abc"] == [True, False, False]
    assert budget.try_write("light", 100, 0.0)
    assert budget.try_write("b", size_bytes, 2.0)


def test_reads_overtake_the_waiting_writes_of_other_keys():
    server = behind()
    writes = [send_bulk(server), send_bulk(server, [b"a"]), send_bulk(server), send_bulk(server, [b"b"])]
    same_key, other_key = server.send([b"c", b"b"], deadline_ms=60_000), server.send([b"c"])
    server.run(0.1)
    later = server.send([b"d"])
    server.run(2.5)
    assert server.slowest([other_key, later]) < 0.06
    assert [number for number in server.results if number in (*writes, same_key)] == [*writes, same_key]


def test_writes_resume_when_the_storage_backlog_ends():
    server = behind()
    bulk = [send_bulk(server) for _ in range(2)]
    server.run(0.2)
    assert list(server.results) == bulk[:1]
    server.rest_seconds = 0.0
    server.run(0.1)
    assert list(server.results) == bulk
