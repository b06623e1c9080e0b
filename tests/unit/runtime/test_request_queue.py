"""The request queue is bounded, serves clients round-robin, and lets no client lock out another."""

from __future__ import annotations

import pytest

from kvbus.core.request import ClientOrigin
from kvbus.runtime.transport.request_queue import RESERVED_REQUESTS, QueuedRequest, RequestQueue


def request(client: bytes, body: bytes = b"") -> QueuedRequest:
    return QueuedRequest(ClientOrigin(client, False), body, 0.0)


def filled(*clients: bytes) -> RequestQueue:
    queue = RequestQueue()
    for number, client in enumerate(clients):
        assert queue.push(request(client, b"%d" % number))
    return queue


def taken(queue: RequestQueue) -> list[tuple[bytes, bytes]]:
    found: list[tuple[bytes, bytes]] = []
    while queue.count:
        origin, body, _ = queue.pop()
        found.append((origin.routing_id, body))
    return found


def test_clients_take_turns_and_each_keeps_its_order() -> None:
    queue = filled(b"a", b"a", b"a", b"b", b"c", b"b")
    turns = [(b"a", b"0"), (b"b", b"3"), (b"c", b"4"), (b"a", b"1"), (b"b", b"5"), (b"a", b"2")]
    assert taken(queue) == turns


def test_new_client_waits_for_one_request_per_other_client() -> None:
    queue = filled(*[b"flood"] * 100)
    queue.pop()
    assert queue.push(request(b"late"))
    assert [queue.pop().origin.routing_id for _ in range(2)] == [b"flood", b"late"]


def test_full_queue_rejects_only_the_clients_that_filled_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.MAX_REQUESTS", 50)
    queue = filled(*[b"flood"] * 50)
    assert not queue.push(request(b"flood"))
    assert [queue.push(request(b"polite")) for _ in range(RESERVED_REQUESTS + 1)] == [True] * RESERVED_REQUESTS + [
        False
    ]
    assert queue.count == 50 + RESERVED_REQUESTS


def test_queue_at_its_byte_limit_leaves_other_clients_an_allowance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.MAX_BYTES", 1000)
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.RESERVED_BYTES", 100)
    queue = RequestQueue()
    assert queue.push(request(b"flood", bytes(1000)))
    assert not queue.push(request(b"flood", b"1"))
    assert queue.push(request(b"polite", bytes(60)))
    assert not queue.push(request(b"polite", bytes(60)))
    assert not queue.push(request(b"another", bytes(101)))
    assert [len(body) for _, body in taken(queue)] == [1000, 60]


def test_freed_queue_space_is_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.MAX_BYTES", 100)
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.RESERVED_BYTES", 0)
    queue = RequestQueue()
    for _ in range(10):
        assert queue.push(request(b"a", bytes(60)))
        assert not queue.push(request(b"a", bytes(60)))
        assert taken(queue) == [(b"a", bytes(60))]


def test_new_clients_cannot_exceed_twice_the_queue_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.MAX_REQUESTS", 50)
    queue = RequestQueue()
    assert [queue.push(request(b"%d" % number)) for number in range(101)] == [True] * 100 + [False]
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.MAX_REQUESTS", 1000)
    monkeypatch.setattr("kvbus.runtime.transport.request_queue.MAX_BYTES", 100)
    assert [queue.push(request(b"c%d" % number, bytes(90))) for number in range(3)] == [True, True, False]
