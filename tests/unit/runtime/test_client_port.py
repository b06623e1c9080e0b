"""Backpressure on the client port: unread replies and floods of requests."""

from itertools import count
from time import sleep
from types import SimpleNamespace
from typing import cast

import pytest
import zmq

from kvbus.core.flow_control.storage_budget import StorageBudget
from kvbus.core.metrics import Metrics
from kvbus.core.request import Call, ClientOrigin
from kvbus.core.tick import Tick
from kvbus.node.flow_control.request_queue import TICK_COST, RequestQueue
from kvbus.ports.mode import Limits
from kvbus.runtime.transport.client_port import ClientPort
from kvbus.runtime.transport.sockets import has_message
from kvbus.wire.cbor import decode_map, dumps
from kvbus.wire.client_requests import RequestParser, ServedKeyspace
from kvbus_modes.ap.coordinator.dispatch import OPERATIONS

MIB = 1 << 20


class Tracker:
    """A fake ZeroMQ ``MessageTracker``."""

    def __init__(self) -> None:
        self.done = False


class Router:
    """A fake ROUTER socket whose clients read on demand. ``waiting`` holds the frames of one incoming message."""

    def __init__(self) -> None:
        self.copy_threshold = 0
        self.refusal: int | None = None
        self.sent: list[bytes] = []
        self.trackers: list[Tracker] = []
        self.waiting: list[bytes] = []

    def recv(self, flags: int, *, copy: bool = True) -> object:
        if not self.waiting:
            raise zmq.Again
        frame = self.waiting.pop(0)
        return frame if copy else SimpleNamespace(bytes=frame, more=bool(self.waiting))

    def getsockopt(self, option: int) -> int:
        return int(bool(self.waiting))

    def has_message(self) -> bool:
        return bool(self.waiting)

    def send(self, frame: bytes, flags: int, *, copy: bool = True, track: bool = False) -> Tracker | None:
        if self.refusal is not None:
            raise zmq.ZMQError(self.refusal)
        self.sent.append(frame)
        if not track:
            return None
        self.trackers.append(Tracker())
        return self.trackers[-1]

    def read_all(self) -> None:
        for tracker in self.trackers:
            tracker.done = True


@pytest.fixture(autouse=True)
def poll_fake_sockets(monkeypatch):
    monkeypatch.setattr(
        "kvbus.runtime.transport.client_port.has_message",
        lambda socket: socket.has_message() if isinstance(socket, Router) else has_message(socket),
    )


class Connections:
    """Connections that never close. Each is named by its routing id."""

    def __init__(self):
        self.routes = {}
        self.reassemblies = {}

    def origin(self, routing_id, frame=None):
        self.routes[routing_id] = routing_id
        return ClientOrigin(routing_id, False)

    def poll(self, *, is_drained):
        return False


def queue_of(parser, metrics):
    return RequestQueue(parser, StorageBudget(), metrics, TICK_COST)


class Room:
    """A client port with a fake socket that records the replies."""

    def __init__(self) -> None:
        self.router = Router()
        self.request_parser = RequestParser({"default": ServedKeyspace("ap", "ctx", OPERATIONS)}, Limits())
        self.connections = Connections()
        self.metrics = Metrics()
        self.port = ClientPort(
            self.router, queue_of(self.request_parser, self.metrics), 4 * MIB, self.metrics, self.connections
        )

    def reply(self, size: int, kind: str = "get", client: bytes = b"one") -> str:
        """Send a reply of ``size`` bytes and return "ok", the error code or "dropped"."""
        call = Call(self.connections.origin(client), 7, kind, kind, 1, False)
        call.tokens[0] = bytes(size)
        before = len(self.router.sent)
        self.port.reply(call)
        if len(self.router.sent) == before:
            return "dropped"
        reply = decode_map(self.router.sent[-1])
        return "ok" if reply["ok"] else str(cast("dict[str, object]", reply["error"])["code"])

    def ask(self, op: str, client: bytes = b"one", **fields: object) -> str:
        """Deliver a request and return "begun", the error code or "dropped"."""
        self.router.waiting = [client, dumps({"id": 7, "op": op, "key": b"k", **fields})]
        before, tick = len(self.router.sent), Tick(0.0, 0)
        self.port.receive(True)
        for call in self.request_parser.drain_into(tick):
            self.port.reply(call)
        if tick.requests:
            return "begun"
        if len(self.router.sent) == before:
            return "dropped"
        reply = decode_map(self.router.sent[-1])
        assert reply["id"] == 7
        return str(cast("dict[str, object]", reply["error"])["code"])


def test_reads_are_refused_at_16_mib_of_unread_replies_whatever_their_size() -> None:
    for size in (2 * MIB, 100_000, 3000):
        room = Room()
        taken = next(count for count in range(20_000) if room.reply(size) == "overloaded")
        assert 13 * MIB < taken * size < 17 * MIB
        assert room.reply(size, "put") == "ok"
        assert room.reply(size, client=b"another") == "ok"
        assert len(room.router.trackers) < 70


@pytest.mark.parametrize(("field", "is_limited"), [("values", True), ("keys", False)])
def test_replies_of_feeds_are_limited_like_reads_and_those_of_watches_are_not(field, is_limited) -> None:
    room = Room()
    for _ in range(20):
        call = Call(room.connections.origin(b"one"), 7, "watch", "watch", 1, False)
        call.fields = {field: [bytes(MIB)]}
        room.port.reply(call)
    assert decode_map(room.router.sent[-1])["ok"] != is_limited


def test_replies_and_refusals_are_counted_once_for_their_keyspace() -> None:
    room = Room()
    room.metrics.set_keyspaces({"default": "ap"}, {})
    load = room.metrics.keyspaces["default"]
    assert room.ask("put", value=1) == "bad_request"
    assert load.sent_bytes == len(room.router.sent[-1])
    while room.reply(2 * MIB) == "ok":
        pass
    assert room.ask("mget", keys=[b"a", b"b", b"c"]) == "overloaded"
    assert (load.operations["put"], load.operations["get"], load.refused) == (1, 0, 3)
    assert [room.metrics.outcomes()[code] for code in ("bad_request", "overloaded")] == [1, 3]


def test_single_reply_of_any_size_is_sent() -> None:
    room = Room()
    assert [room.reply(size) for size in (3000, 20 * MIB, MIB)] == ["ok", "ok", "overloaded"]
    room.router.read_all()
    assert room.reply(20 * MIB) == "ok"


def test_a_client_that_reads_again_is_served_again() -> None:
    room = Room()
    for _ in range(3):
        while room.reply(MIB) == "ok":
            pass
        assert room.reply(MIB) == "overloaded"
        room.router.read_all()
        assert {room.reply(MIB) for _ in range(10)} == {"ok"}


def test_slow_readers_gets_are_rejected_until_half_its_backlog_is_read() -> None:
    room = Room()
    assert room.ask("get") == "begun"
    while room.reply(2 * MIB) == "ok":
        pass
    for _ in range(2):
        assert room.ask("get") == "overloaded"
        assert room.ask("put", value=b"v") == "begun"
        assert room.ask("get", client=b"another") == "begun"
        room.router.trackers[0].done = True
    for tracker in room.router.trackers[:4]:
        tracker.done = True
    assert room.ask("get") == "begun"


def test_client_with_a_full_socket_is_served_again_after_it_reads() -> None:
    room = Room()
    room.router.refusal = zmq.EAGAIN
    assert room.reply(10) == "dropped"
    assert (room.ask("get"), room.ask("put", value=b"v")) == ("dropped", "begun")
    room.router.refusal = None
    sleep(0.005)
    assert (room.ask("get"), room.ask("get")) == ("overloaded", "begun")


def test_stuck_client_stops_receiving_rejections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.runtime.transport.unread_replies._STUCK_SECONDS", 3600.0)
    room = Room()
    while room.reply(2 * MIB) == "ok":
        pass
    assert {room.ask("get") for _ in range(2000)} == {"overloaded"}
    monkeypatch.setattr("kvbus.runtime.transport.unread_replies._STUCK_SECONDS", 0.0)
    assert {room.ask("get") for _ in range(10)} == {"dropped"}
    room.router.read_all()
    sleep(0.005)
    assert (room.ask("get"), room.ask("get")) == ("overloaded", "begun")


def test_unsent_replies_do_not_count_as_unread() -> None:
    for refusal in (zmq.EHOSTUNREACH, zmq.EAGAIN):
        room = Room()
        room.router.refusal = refusal
        assert {room.reply(MIB, kind) for _ in range(40) for kind in ("get", "put")} == {"dropped"}
        assert room.port.dropped_replies_total == 80
        room.router.refusal = None
        assert {room.reply(MIB) for _ in range(10)} == {"ok"}


def test_client_with_unread_replies_stays_tracked_among_many_others() -> None:
    room = Room()
    while room.reply(MIB, client=b"owing") == "ok":
        pass
    for number in range(5000):
        assert room.reply(100, client=b"%d" % number) == "ok"
    assert room.reply(MIB, client=b"owing") == "overloaded"


def outcomes_of_a_burst(count: int, body: dict[str, object], *, delimited: bool = False) -> list[object]:
    """Send a burst of requests, run the port and return each error code by id. "taken" means accepted."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    router, dealer = context.socket(zmq.ROUTER), context.socket(zmq.DEALER)
    for socket in (router, dealer):
        socket.set_hwm(0)
    try:
        router.bind("inproc://port")
        dealer.connect("inproc://port")
        request_parser = RequestParser({}, Limits())
        port = ClientPort(router, queue_of(request_parser, Metrics()), 4 * MIB, Metrics(), Connections())
        for number in range(count):
            dealer.send_multipart([*([b""] if delimited else []), dumps({"id": number, **body})])
        outcomes: list[object] = ["taken"] * count
        taken = 0
        more = True
        while more:
            tick = Tick(0.0, 0)
            more = port.receive(has_message(router))
            for call in request_parser.drain_into(tick):
                port.reply(call)
            taken += len(tick.node_requests)
        while dealer.poll(0):
            reply = decode_map(dealer.recv_multipart()[-1])
            error = cast("dict[str, object]", reply["error"])
            outcomes[cast("int", reply["id"])] = error["code"]
            assert error["definite"] is True
        assert outcomes.count("taken") == taken
        return outcomes
    finally:
        context.destroy(0)


def test_flood_after_an_idle_period_does_not_starve_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    now, received = count(1000.0, 0.001), count()

    class Flood(Router):
        def recv(self, flags: int, *, copy: bool = True) -> bytes:
            assert next(received) < 30_000, "it is still taking requests in"
            return b"client" if copy else cast("bytes", zmq.Frame(b"body"))

        def has_message(self) -> bool:
            return True

    monkeypatch.setattr("kvbus.runtime.transport.client_port.monotonic", lambda: next(now))
    port = ClientPort(Flood(), queue_of(RequestParser({}, Limits()), Metrics()), 4 * MIB, Metrics(), Connections())
    assert port.receive(True)


@pytest.mark.parametrize("delimited", [False, True])
def test_requests_beyond_the_queue_limit_are_rejected_and_none_is_lost(
    monkeypatch: pytest.MonkeyPatch, delimited: bool
) -> None:
    monkeypatch.setattr("kvbus.runtime.transport.client_port._MAX_QUEUEING_SECONDS", 60.0)
    assert outcomes_of_a_burst(5000, {"op": "ping"}, delimited=delimited) == ["taken"] * 5000
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_REQUESTS", 100)
    outcomes = outcomes_of_a_burst(1000, {"op": "ping"}, delimited=delimited)
    assert outcomes == ["taken"] * 356 + ["overloaded"] * 644


def test_few_large_requests_also_fill_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.runtime.transport.client_port._MAX_QUEUEING_SECONDS", 60.0)
    monkeypatch.setattr("kvbus.node.flow_control.request_queue.MAX_BYTES", 3 * MIB)
    outcomes = outcomes_of_a_burst(20, {"op": "ping", "client": bytes(MIB - 100)})
    assert outcomes == ["bad_request"] * 5 + ["overloaded"] * 15
