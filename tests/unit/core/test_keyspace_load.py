"""The counters of the load on each keyspace, fed by the request parser."""

import pytest

from kvbus.core.metrics import UNKNOWN_KEYSPACE, Metrics
from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.errors import NoQuorum, Overloaded
from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import dumps
from kvbus.wire.client_requests import RequestParser, ServedKeyspace

BATCH = {"id": 1, "op": "mget", "ks": "carts", "keys": [b"a", b"b", b"c"]}


@pytest.fixture
def metrics():
    metrics = Metrics()
    metrics.set_keyspaces({"carts": "ap"}, {})
    return metrics


def counters(load):
    operations = {kind: count for kind, count in load.operations.items() if count}
    return operations, load.refused, load.received_bytes, load.sent_bytes


def parsed(fields, *, is_shed=False):
    parser = RequestParser({"carts": ServedKeyspace("ap", "ctx", mode_plugin("ap").operations)}, Limits())
    if is_shed:
        parser.shed(ClientOrigin(b"c", False), dumps(fields), Overloaded("busy"))
    else:
        parser.add(ClientOrigin(b"c", False), dumps(fields))
    refused = parser.drain_into(tick := Tick(0, 0))
    others = [*tick.node_requests, *tick.direct_gets]
    (call,) = refused + [each.calls[0] for each in tick.requests] + [each.call for each in others]
    return call


def test_each_key_of_a_batch_is_either_served_or_refused(metrics):
    call = parsed(BATCH)
    call.refuse(0, Overloaded("full"))
    call.refuse(1, NoQuorum("down"))
    metrics.record_reply(call, 70, 0.0)
    assert counters(metrics.keyspaces["carts"]) == ({"get": 2}, 1, len(dumps(BATCH)), 70)


def test_batch_that_the_queue_refused_counts_all_its_keys(metrics):
    metrics.record_reply(parsed(BATCH, is_shed=True), 0, 0.0)
    assert (metrics.keyspaces["carts"].refused, metrics.keyspaces["carts"].operations["get"]) == (3, 0)


def test_reply_to_a_direct_get_counts_only_its_bytes(metrics):
    get = {"id": 1, "op": "direct_get", "ks": "carts", "key": b"k", "epoch": 1, "nodes": [0, 1]}
    metrics.record_reply(parsed(get), 70, 0.0)
    assert counters(metrics.keyspaces["carts"]) == ({}, 0, len(dumps(get)), 70)


def test_clients_cannot_create_labels(metrics):
    for number in range(10):
        metrics.record_reply(parsed(BATCH | {"ks": f"typo{number}"}), 0, 0.0)
        metrics.record_reply(parsed(BATCH | {"op": f"typo{number}"}), 0, 0.0)
        metrics.record_reply(parsed({"id": 1, "op": "ping"}), 0, 0.0)
        metrics.record_refusal(f"typo{number}", 1, 0)
    counts = {name: counters(load)[:2] for name, load in metrics.keyspaces.items()}
    assert counts == {"carts": ({}, 0), UNKNOWN_KEYSPACE: ({"get": 30}, 10)}


def test_counters_last_until_their_keyspace_is_dropped(metrics):
    in_flight = parsed(BATCH)
    metrics.record_refusal("carts", 5, 0)
    metrics.set_keyspaces({"carts": "ap", "ledger": "cp"}, {})
    assert metrics.keyspaces["carts"].refused == 5
    metrics.set_keyspaces({"ledger": "cp"}, {})
    metrics.record_reply(in_flight, 0, 0.0)
    assert list(metrics.keyspaces) == ["ledger", UNKNOWN_KEYSPACE]
