"""Generated scans agree with a model, and a page limits both its size and the work of a step."""

from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.node.machine import Node
from kvbus.plugins import engine_plugin
from kvbus.ports.mode import Limits
from kvbus.sim import process
from kvbus_modes.ap.replica.ranges import ANSWER_WORK
from kvbus_modes.cp.requests import engine_reads
from kvbus_storage.lsm.engine import LsmEngine
from kvbus_storage.memtable import Memtable
from tests.sim.support.node_requests import ask
from tests.sim.support.worlds import settled_world

MODES = pytest.mark.parametrize("mode", ["ap", "cp"])
KEYS = [b"{%c}%d" % (tag, number) for tag in b"abc" for number in range(170)]
SHORT_TTL_MS, LONG_TTL_MS = 300, 3_600_000


def cluster(monkeypatch, mode, placement="tags", nodes=3, seed=1, engine="memory"):
    keyspaces = {"default": Keyspace(name="default", mode=mode, placement=placement)}
    monkeypatch.setattr(process, "engine_plugin", lambda _: engine_plugin(engine))
    return settled_world(nodes, seed=seed, partitions=8, keyspaces=keyspaces, run_seconds=4)


def change(client, model, rng, mode):
    """Write or delete some keys. ``model`` maps each key to its values, and those to whether they have a TTL."""
    keys = rng.sample(KEYS, rng.choice([3, 60, 300]))
    value, ttl_ms = rng.randbytes(rng.choice([0, 5, 40])), rng.choice([None, SHORT_TTL_MS, LONG_TTL_MS])
    kind = rng.choice(["put", "put", "delete", "sibling" if mode == "ap" else "put"])
    if kind == "sibling":
        keys, value = keys[:10], rng.randbytes(8)
        for key in keys:
            client.put(key, value, ctx=b"", ttl_ms=ttl_ms)
    elif kind == "put":
        client.put_many(dict.fromkeys(keys, value), ttl_ms=ttl_ms)
    else:
        client.delete_many(keys)
    new = {} if kind == "delete" or ttl_ms == SHORT_TTL_MS else {value: ttl_ms is not None}
    for key in keys:
        model[key] = model.get(key, {}) | new if kind == "sibling" else new


def check_scan(client, model, rng):
    prefix, order = rng.choice([b"", b"{b", b"{a}", b"{b}", b"{c}1"]), {}
    if is_sorted := b"}" in prefix:
        start, end = (rng.choice([None, None, prefix[:3] + b"%d" % rng.randrange(170)]) for _ in range(2))
        order = {"start": start, "end": end, "reverse": rng.random() < 0.5, "limit": rng.choice([None, 1, 16, 50])}
    expected = [
        (key, values)
        for key, values in sorted(model.items(), reverse=order.get("reverse", False))
        if values and key.startswith(prefix) and (order.get("start") or b"") <= key < (order.get("end") or b"~")
    ][: order.get("limit")]
    arguments = {"page_keys": rng.choice([None, 7, 16, 100]), **order}
    entries = client.scan(prefix, with_values=True, with_ttl=True, **arguments)
    found = [
        (each.key, {v: ttl is not None for v, ttl in zip(each.values, each.ttls_ms, strict=True)}) for each in entries
    ]
    assert (found if is_sorted else sorted(found)) == expected, (prefix, arguments)
    assert [each.key for each in client.scan(prefix, **arguments)] == [key for key, _ in found]


@MODES
@pytest.mark.parametrize(("seed", "engine"), [(0, "lsm"), (1, "memory"), (2, "without chunks")])
def test_scans_agree_with_a_model(monkeypatch, mode, seed, engine):
    if engine == "without chunks":
        # The node then reads pairs, as it does from RocksDB.
        monkeypatch.delattr(LsmEngine, "iterate_chunks")
    monkeypatch.setattr(engine_reads, "PAGE_BYTES", 3000)
    monkeypatch.setattr(engine_reads, "MAX_EXPIRED_KEYS", 20)
    monkeypatch.setattr("kvbus_modes.cp.raft.expiry.ExpiryCollector.poll", lambda *given: (0, []))
    rng, model = Random(f"{mode} {seed}"), {}
    world = cluster(monkeypatch, mode, nodes=4, seed=seed, engine="memory" if engine == "memory" else "lsm")
    clients = [world.client(name) for name in (None, *world.names)]
    for _ in range(8):
        for _ in range(2):
            change(clients[0], model, rng, mode)
        world.timeline.run(2 * SHORT_TTL_MS / 1000)
        for client in clients:
            check_scan(client, model, rng)


@MODES
@pytest.mark.parametrize("placement", ["keys", "one"])
def test_a_page_of_large_values_stays_within_the_size_of_a_reply(monkeypatch, mode, placement):
    client = cluster(monkeypatch, mode, placement).client()
    # The small values come first, so their size says nothing about the others.
    items = {b"a%d" % n: b"v" for n in range(40)} | {b"b%d" % n: bytes(10_000) for n in range(500)}
    client.put_many(items)
    found, cursor = {}, None
    while not found or cursor:
        entries, cursor, _ = client.scan_page(with_values=True, cursor=cursor)
        # A CP page consists of the parts of several Raft groups, and ends with the part that fills it.
        limit = Limits().reply_bytes if mode == "ap" else (1 + (placement == "keys")) * engine_reads.PAGE_BYTES + 10_000
        assert sum(len(each.key) + len(each.value) for each in entries) <= limit
        found |= {each.key: each.value for each in entries}
    assert found == items


@MODES
@pytest.mark.parametrize(("placement", "reverse"), [("one", False), ("one", True), ("keys", False)])
def test_a_step_reads_little_more_than_one_page(monkeypatch, mode, placement, reverse):
    client = cluster(monkeypatch, mode, placement).client()
    client.put_many({b"%04d" % number: b"v" for number in range(6000)})
    counts, chunks, step = [0], Memtable.chunks, Node.step

    def counted_chunks(*arguments, **named):
        for chunk in chunks(*arguments, **named):
            counts[-1] += len(chunk[0])
            yield chunk

    monkeypatch.setattr(Memtable, "chunks", counted_chunks)
    monkeypatch.setattr(Node, "step", lambda *arguments: (counts.append(0), step(*arguments)))
    assert len([*client.scan(reverse=reverse, with_values=True)]) == 6000
    assert 1000 <= max(counts) <= 2 * ANSWER_WORK


@MODES
@pytest.mark.parametrize(("key_bytes", "value_bytes"), [(1000, 0), (0, 1000)])
def test_a_bulk_page_stays_within_its_limit_of_bytes(monkeypatch, mode, key_bytes, value_bytes):
    monkeypatch.setattr(engine_reads, "PAGE_BYTES", page_bytes := 100_000)
    monkeypatch.setattr("kvbus_modes.cp.requests.scans.PAGE_BYTES", page_bytes)
    monkeypatch.setattr("kvbus_modes.ap.coordinator.scans._BULK_BYTES", page_bytes)
    monkeypatch.setattr("kvbus_modes.ap.replica.ranges._ANSWER_BYTES", page_bytes)
    world = cluster(monkeypatch, mode, "keys", nodes=1)
    world.client().put_many({b"%d" % number + bytes(key_bytes): bytes(value_bytes) for number in range(600)})
    count, cursor = 0, None
    while not count or cursor:
        page = ask(world, "n1", "scan", bulk=True, with_values=True, cursor=cursor)
        count, cursor = count + len(page["keys"]), page["cursor"]
        assert sum(map(len, page["keys"] + page.get("flat_values", []))) <= 2 * (page_bytes + 1010)
    assert count == 600
