"""Waiting watches are bounded, are dropped with their connection, and cost unrelated writes nothing."""

import gc
import sys
import tracemalloc
from struct import pack
from types import SimpleNamespace

import pytest

from kvbus.core.change_log import ChangeLog
from kvbus.core.keyspace import Keyspace
from kvbus.core.request import Call, ClientOrigin, NodeRequest
from kvbus.core.tick import Effects, Tick
from kvbus.errors import Overloaded
from kvbus.node.watch.handler import WatchHandler

KEYSPACES = {name: Keyspace(name=name, mode="ap") for name in ("default", "other")}


class Node:
    """The watches of a node that has a replica of both partitions."""

    def __init__(self):
        self.now = 0.0
        self.changes = ChangeLog()
        self.changes.set_recording(True)
        self.watches = WatchHandler(
            me=0,
            incarnation=1,
            topology=SimpleNamespace(owners=[(0,), (0,)]),
            keyspaces=KEYSPACES,
            operations={"ap": {"watch"}},
            modes={},
            engine=SimpleNamespace(read_only=False, durable_lsn=0),
            changes=self.changes,
            leaders=lambda keyspace: None,
        )

    def watch(self, client=b"one", **fields):
        call = Call(ClientOrigin(client, False), 1, "watch", "watch", 1, False)
        fields = {"position": pack(">QQ", 1, self.changes.last), "deadline_ms": 600_000, **fields}
        self.watches.handle(NodeRequest(call, fields), lambda mode: False, self.now, Effects())
        return call

    def step(self, *disconnected):
        tick, out = Tick(self.now, 0), Effects()
        if disconnected:
            tick.disconnected = disconnected
        self.watches.step(tick, False, out)
        return out

    def put(self, *keys, partition=0, keyspace="default"):
        self.changes.add([KEYSPACES[keyspace].engine_head(partition) + key for key in keys])
        return self.step().replies


def function_calls(run):
    calls = []
    # A garbage collection would add the calls of unrelated finalizers and callbacks.
    gc.disable()
    sys.setprofile(lambda frame, event, argument: calls.append(event))
    try:
        run()
    finally:
        sys.setprofile(None)
        gc.enable()
    return len(calls)


def test_a_write_wakes_only_the_watches_of_its_keyspace_partition_and_prefix():
    node = Node()
    woken = [node.watch(prefix=prefix) for prefix in (b"", b"job/", b"job/1")]
    longer, other_prefix = node.watch(prefix=b"job/12"), node.watch(prefix=b"user/")
    other_partition, other_keyspace = node.watch(partitions=[1]), node.watch(ks="other")
    assert node.put(b"job/1") == woken
    assert [call.fields["keys"] for call in woken] == [[b"job/1"]] * 3
    assert node.put(b"job/123", b"user/1") == [longer, other_prefix]
    assert node.put(b"x", partition=1) == [other_partition]
    assert node.put(b"x", keyspace="other") == [other_keyspace]


@pytest.mark.parametrize(
    "unrelated",
    [
        lambda number: {"prefix": b"job/"},
        lambda number: {"prefix": b"%04d" % number},
        lambda number: {"partitions": [1]},
        lambda number: {"ks": "other"},
    ],
    ids=["same prefix", "many prefixes", "other partition", "other keyspace"],
)
def test_a_write_costs_the_same_however_many_unrelated_watches_wait(unrelated):
    def cost(watches):
        node = Node()
        for number in range(watches):
            node.watch(**unrelated(number))
        node.step()
        return function_calls(lambda: node.put(b"key"))

    assert cost(1000) == cost(1)


def test_unrelated_writes_that_overflow_the_change_log_do_not_lose_a_position(monkeypatch):
    monkeypatch.setattr("kvbus.core.change_log._MAX_KEYS", 4)
    node = Node()
    call = node.watch(prefix=b"job/")
    for number in range(10):
        assert node.put(b"%d" % number) == []
    assert node.put(b"job/1") == [call]
    assert call.fields["keys"] == [b"job/1"]


def test_a_watch_reports_lost_if_one_step_overflows_the_change_log(monkeypatch):
    monkeypatch.setattr("kvbus.core.change_log._MAX_KEYS", 4)
    node = Node()
    call = node.watch(prefix=b"job/")
    assert node.put(b"job/1", b"a", b"b", b"c", b"d") == [call]
    assert call.fields == {"lost": True}


def test_watches_time_out_in_the_order_of_their_waits():
    node = Node()
    late, _, early = node.watch(wait_ms=3000), node.watch(b"gone", wait_ms=500), node.watch(wait_ms=1000)
    assert node.step(b"gone").wake_at == 1.0
    for node.now, call in ((1.0, early), (3.0, late)):
        assert node.step().replies == [call]
        assert call.fields["keys"] == []


def test_a_connection_has_a_limit_that_leaves_room_for_others():
    node = Node()
    for _ in range(8192):
        node.watch()
    with pytest.raises(Overloaded, match="8192 watches"):
        node.watch()
    node.watch(b"another")
    assert len(node.put(b"key")) == 8193
    node.watch()


def test_a_node_has_a_limit_and_a_disconnect_makes_room():
    node = Node()
    for number in range(32_768):
        node.watch(b"%d" % (number % 8))
    with pytest.raises(Overloaded, match="32768 watches"):
        node.watch(b"late")
    assert node.step(b"0", b"unknown").replies == []
    node.watch(b"late")
    assert len(node.put(b"key")) == 7 * 4096 + 1


def test_finished_watches_leave_nothing_behind():
    node = Node()
    node.watch(b"patient", prefix=b"never", wait_ms=1000)
    tracemalloc.start()
    try:
        for number in range(3000):
            name = b"%d" % number
            node.watch(name, prefix=name)
            node.step(name)
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size < 50_000
