"""Back-pressure slows down a client that floods a node, without losing its requests."""

import multiprocessing
import socket
import sys
from contextlib import contextmanager
from itertools import count
from threading import Event
from time import monotonic, process_time, sleep

import pytest
import zmq
from cbor2 import dumps

from kvbus.node.flow_control.request_queue import MAX_BYTES
from kvbus.runtime.transport.back_pressure import BackPressure
from kvbus.runtime.transport.kernel_connections import received_bytes_by_descriptor
from kvbus.runtime.transport.sockets import SocketSettings, open_context, open_socket
from tests.live.local_cluster import LocalCluster

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can pause a connection")

_BODY = bytes(10_000)
_KEYS = [b"unread%03d" % number for number in range(200)]
_FLOOD_SECONDS = 10.0
_MOST_MIB = 600
_ETHERNET_SEGMENT_BYTES = 1460


class FakeQueue:
    max_bytes, used_bytes = MAX_BYTES, 0

    def free_bytes(self):
        return max(0, self.max_bytes - self.used_bytes)


@contextmanager
def watched_router(host="127.0.0.1", segment_bytes=0, queue=None, send_report=lambda descriptor: None, **options):
    """Yield the back-pressure of a node whose event loop never empties its socket, the socket, and a way to connect."""
    pressure = BackPressure(queue or FakeQueue(), send_report)
    context, settings = open_context(), SocketSettings(**options)
    router = open_socket(context, zmq.ROUTER, settings)
    router.setsockopt(zmq.RCVTIMEO, 10_000)
    port = router.bind_to_random_port(f"tcp://{host}")
    (listener,) = received_bytes_by_descriptor(port, 0)
    with socket.fromfd(listener, socket.AF_INET6, socket.SOCK_STREAM) as duplicate:
        duplicate.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment_bytes)

    def connect():
        dealer = open_socket(context, zmq.DEALER, settings)
        dealer.connect(f"tcp://{host}:{port}")
        return dealer

    pressure.has_drained = False
    pressure.start(port, lambda: 0, lambda resident_bytes: None)
    try:
        yield pressure, router, connect
    finally:
        pressure.stop()
        context.destroy(0)


def use_cpu(seconds=0.1):
    """Wake the thread, which sleeps while the process is idle."""
    end = process_time() + seconds
    while process_time() < end:
        pass


def send_backlog(dealer, count):
    bodies = [b"%d" % number + _BODY for number in range(count)]
    for body in bodies:
        dealer.send(body)
    return bodies


def take_all(router):
    bodies = []
    while router.poll(1000):
        bodies.append(router.recv_multipart()[1])
    return bodies


def paused_dealer(pressure, router, connect):
    dealer = connect()
    dealer.send(b"first")
    name, _ = router.recv_multipart(copy=False)
    pressure.throttle(name)
    use_cpu()
    return dealer, name.bytes


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
@pytest.mark.parametrize("segment_bytes", [0, _ETHERNET_SEGMENT_BYTES])
def test_paused_client_gets_replies_and_its_requests_arrive_later(host, segment_bytes, monkeypatch):
    # The small window alone must stop this client, without dropped packets.
    for name, value in {"PAUSE_SECONDS": 60.0, "MAX_WINDOW_BYTES": 1 << 30}.items():
        monkeypatch.setattr(f"kvbus.runtime.transport.back_pressure.{name}", value)
    with watched_router(host, segment_bytes, heartbeat_ms=0) as (pressure, router, connect):
        dealer, name = paused_dealer(pressure, router, connect)
        bodies = send_backlog(dealer, 2000)
        early = take_all(router)
        assert len(early) < len(bodies) / 2
        for _ in range(100):
            router.send_multipart([name, _BODY])
        assert [dealer.poll(10_000) and dealer.recv() for _ in range(100)] == [_BODY] * 100
        pressure.has_drained = True
        assert early + [router.recv_multipart()[1] for _ in bodies[len(early) :]] == bodies


def test_pause_ends_when_the_reports_stop():
    with watched_router(heartbeat_ms=0) as (pressure, router, connect):
        dealer, _ = paused_dealer(pressure, router, connect)
        bodies = send_backlog(dealer, 2000)
        assert [router.recv_multipart()[1] for _ in bodies] == bodies


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
def test_paused_client_that_never_has_a_backlog_is_stopped_too(host, monkeypatch):
    for name, value in {"PAUSE_SECONDS": 60.0, "MAX_WINDOW_BYTES": 10_000}.items():
        monkeypatch.setattr(f"kvbus.runtime.transport.back_pressure.{name}", value)
    with watched_router(host, heartbeat_ms=0) as (pressure, router, connect):
        dealer, _ = paused_dealer(pressure, router, connect)
        arrived = 0
        while dealer.send(b"%500d" % arrived) or router.poll(1000):
            assert router.recv_multipart()[1] == b"%500d" % arrived
            arrived += 1
            assert arrived < 500, "the client is never stopped"
            sleep(0.005)
        pressure.has_drained = True
        assert router.recv_multipart()[1] == b"%500d" % arrived


def test_paused_clients_resume_one_at_a_time(monkeypatch):
    for name in ("PAUSE_SECONDS", "_TURN_SECONDS"):
        monkeypatch.setattr(f"kvbus.runtime.transport.back_pressure.{name}", 60.0)
    with watched_router(heartbeat_ms=0) as (pressure, router, connect):
        dealers = [paused_dealer(pressure, router, connect)[0] for _ in range(2)]
        bodies = [send_backlog(dealer, 700) for dealer in dealers]
        pressure.has_drained = True
        arrived = take_all(router)
        assert len(bodies[0]) <= len(arrived) < len(bodies[0]) + len(bodies[1])
        pressure.has_drained = True
        assert sorted(arrived + take_all(router)) == sorted(bodies[0] + bodies[1])


@pytest.mark.parametrize("reason", ["room", "overdue"])
def test_client_stays_paused_while_the_queue_would_refuse_its_requests(reason, monkeypatch):
    module, queue = "kvbus.runtime.transport.back_pressure", FakeQueue()
    for name in ("PAUSE_SECONDS", "_TURN_SECONDS"):
        monkeypatch.setattr(f"{module}.{name}", 60.0)
    queue.used_bytes = MAX_BYTES * 3 // 4
    with watched_router(heartbeat_ms=0, queue=queue) as (pressure, router, connect):
        dealer, _ = paused_dealer(pressure, router, connect)
        bodies = send_backlog(dealer, 2000)
        pressure.has_drained = True
        early = take_all(router)
        assert len(early) < len(bodies) / 2
        if reason == "room":
            queue.used_bytes = 0
        else:
            monkeypatch.setattr(f"{module}._TURN_SECONDS", 0.0)
        pressure.has_drained = True
        assert early + [router.recv_multipart()[1] for _ in bodies[len(early) :]] == bodies


def test_clients_together_cannot_fill_the_memory_of_a_blocked_node_and_a_light_client_continues() -> None:
    batch, batches, queue = zmq.Frame(bytes(1 << 20)), 200, FakeQueue()
    with watched_router(heartbeat_ms=0, queue=queue) as (pressure, router, connect):
        assert pressure.flood_bytes(monotonic()) == 0
        light, heavy = connect(), [connect() for _ in range(4)]
        for _ in range(batches):
            for dealer in heavy:
                dealer.send(batch, copy=False)
        arrived = 0
        while router.poll(1000):
            arrived += len(router.recv_multipart(copy=False)) // 2
        assert arrived < len(heavy) * batches / 2
        assert queue.max_bytes < MAX_BYTES
        assert pressure.flood_bytes(monotonic()) > 0
        light.send(b"light")
        assert router.recv_multipart()[1] == b"light"
        for _ in range(len(heavy) * batches - arrived):
            pressure.has_drained = True
            assert len(router.recv_multipart(copy=False)[1]) == len(batch)


@pytest.mark.parametrize(("sent_mib", "queued_mib", "is_flood"), [(60, 50, False), (70, 0, True)])
def test_only_a_burst_that_exceeds_the_queue_is_a_flood(sent_mib, queued_mib, is_flood):
    queue, closed_descriptor = FakeQueue(), 1 << 20
    pressure = BackPressure(queue, lambda descriptor: None)
    pressure._limit_unread_bytes({closed_descriptor: 0})
    queue.used_bytes = queued_mib << 20
    pressure._limit_unread_bytes({closed_descriptor: sent_mib << 20})
    assert (pressure.flood_bytes(monotonic()) > 0) == is_flood


@pytest.mark.parametrize(("has_gaps", "lasts"), [(True, False), (False, True)])
def test_flood_lasts_only_while_its_pauses_have_no_gaps(has_gaps, lasts, monkeypatch):
    pressure, closed_descriptor, now = BackPressure(FakeQueue(), lambda descriptor: None), 1 << 20, 0.0
    monkeypatch.setattr("kvbus.runtime.transport.back_pressure.monotonic", lambda: now)
    for step, sent_mib in enumerate([110, *[25] * 20]):
        now = step / 2
        pressure._limit_unread_bytes({closed_descriptor: 0})
        pressure._limit_unread_bytes({closed_descriptor: sent_mib << 20})
        pressure._start_round()
        if has_gaps:
            pressure._start_round()
    assert (pressure.flood_bytes(now) > 0) == lasts


def test_thread_reports_to_a_paused_client_only_while_the_loop_does_not_use_the_socket(monkeypatch):
    monkeypatch.setattr("kvbus.runtime.transport.back_pressure.PAUSE_SECONDS", 60.0)
    monkeypatch.setattr("kvbus.runtime.transport.back_pressure._REPORT_SECONDS", 0.01)
    has_reported = Event()
    with watched_router(send_report=lambda descriptor: has_reported.set()) as (pressure, router, connect):
        with pressure.socket_lock:
            dealer, _ = paused_dealer(pressure, router, connect)
            assert not has_reported.wait(0.2)
        assert has_reported.wait(10)
        assert pressure.pauses_total == 1
        dealer.close()


def test_bytes_are_counted_as_soon_as_the_process_grows_quickly(monkeypatch):
    module, has_counted = "kvbus.runtime.transport.back_pressure", Event()
    monkeypatch.setattr(f"{module}.resident_meter", lambda: count(step=64 << 20).__next__)
    monkeypatch.setattr(BackPressure, "_start_round", lambda self: None)
    with watched_router() as (pressure, _, _):
        monkeypatch.setattr(
            f"{module}.received_bytes_by_descriptor", lambda *_: (pressure.has_drained and has_counted.set()) or {}
        )
        pressure.has_drained, deadline = True, monotonic() + 10
        # The thread polls only while the process uses CPU time. One count may still have begun before the drain.
        for _ in range(2):
            has_counted.clear()
            while not has_counted.is_set():
                assert monotonic() < deadline


def _ask_and_never_read(address: str) -> None:
    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.setsockopt(zmq.LINGER, 0)
        client.setsockopt(zmq.RCVHWM, 1)
        client.connect(address)
        body = dumps({"id": 1, "op": "mget", "keys": _KEYS})
        ends = monotonic() + _FLOOD_SECONDS
        while monotonic() < ends:
            try:
                client.send(body, zmq.NOBLOCK)
            except zmq.Again:
                sleep(0.001)


@pytest.mark.slow
def test_flooding_clients_that_never_read_do_not_exhaust_memory(cluster: LocalCluster) -> None:
    name, address = cluster.names[0], cluster.addresses[0]
    with cluster.connect(name) as client:
        assert client.ask(op="mput", keys=_KEYS, values=[_BODY] * len(_KEYS))["ok"]
        spawn = multiprocessing.get_context("spawn")
        floods = [spawn.Process(target=_ask_and_never_read, args=(address,), daemon=True) for _ in range(3)]
        for flood in floods:
            flood.start()
        most = 0
        while any(flood.is_alive() for flood in floods):
            assert client.ask(op="ping")["ok"]
            most = max(most, cluster.memory_kib(name) >> 10)
            sleep(0.1)
    assert most < _MOST_MIB
