"""The gateway's writes in a keyspace with a history."""

import pytest

from tests.sim.support.feeds import HISTORY_MS, Consumer, set_history
from tests.sim.support.redis_gateway import packed, simulated_cluster, simulated_gateway

UNDECLARED_SET = ("EVAL", "redis.call('SET', '{t}k', ARGV[1])", 0)


def followed(keyspace):
    cluster = simulated_cluster()
    set_history(cluster, HISTORY_MS, keyspace)
    return cluster, Consumer(cluster, keyspace=keyspace)


@pytest.mark.parametrize("keyspace", ["one", "tags"])
def test_each_set_of_many_connections_is_a_change(keyspace):
    cluster, consumer = followed(keyspace)
    with cluster, simulated_gateway(cluster) as gateway:
        wires = [gateway.connect(keyspace) for _ in range(40)]
        for number, wire in enumerate(wires):
            wire.send(packed(("SET", "k", number)))
        assert [wire.replies(1) for wire in wires] == [[b"OK"]] * 40
        assert consumer.read() == [(b"k", b"%d" % number) for number in range(40)]


@pytest.mark.parametrize(
    ("commands", "values"),
    [
        (["SET {t}k 1", "SET {t}other 0", "SET {t}k 2"], [b"1", b"2"]),
        (["SET {t}other 0", "SET {t}k 1", "GET {t}k", "DEL {t}k", "SET {t}k 2"], [b"1", None, b"2"]),
        (["APPEND {t}k a", "APPEND {t}k b"], [b"a", b"ab"]),
        (["SET {t}other 0", "SET {t}k 1", "INCR {t}k", "INCR {t}k", "SET {t}k 0"], [b"1", b"3", b"0"]),
        (["MSET {t}k 1 {t}other 0", "MULTI", "SET {t}k 2", "SET {t}k 3", "EXEC"], [b"1", b"3"]),
        (["SET {t}k 1", (*UNDECLARED_SET, 2), (*UNDECLARED_SET, 3), "SET {t}k 4"], [b"1", b"2", b"3", b"4"]),
    ],
)
def test_only_increments_and_the_writes_of_one_transaction_share_a_change(commands, values):
    cluster, consumer = followed("one")
    with cluster, simulated_gateway(cluster) as gateway:
        gateway.connect().pipeline(*commands)
        assert [value for key, value in consumer.read() if key == b"{t}k"] == values


def test_writes_of_different_keys_still_share_a_commit():
    cluster, _ = followed("one")
    with cluster, simulated_gateway(cluster) as gateway:
        gateway.connect().pipeline(*[f"SET {number} value" for number in range(50)])
        assert gateway.client.calls.count("txn") == 1
