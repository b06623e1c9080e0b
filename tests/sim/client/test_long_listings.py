"""Long listings, counts and mirrors use bulk pages, and agree with a model whatever their pages contain."""

import asyncio
import json
from random import Random
from typing import Annotated
from uuid import UUID

import pytest
from pydantic import AfterValidator

from kvbus import BadRequest, Client, InvalidValue, RequestTimeout, Siblings, TypedValue, Unreachable
from kvbus.client.api import scan as client_scans
from kvbus.client.api.scan import Scan
from kvbus.client.api.watch import NodeWatch
from kvbus.core.keyspace import Keyspace
from kvbus.node.watch import handler
from kvbus.testing.harness.simulated import SimulatedCluster
from kvbus.wire import client_requests

PAGE_KEYS, SLICE_KEYS, BULK_KEYS, SHORT_TTL_MS = 20, 22, 50, 300
MODES = pytest.mark.parametrize("mode", ["ap", "cp"])
USUAL = [(f"t{number % 7}", number) for number in range(300)]
UNUSUAL = ["bare", ("a b", 1), ("é", "x"), ("t1", -5), ("t2", UUID(int=7)), ("t3", ""), ("t4", 1, 2)]
FOREIGN = [b"d/{foreign", b"d/{t1}#%d7#", b"d/{t2}#\xff#", b"d/{t3}#a#\nd/{t3}#b#", b"d/{t4}#a"]
INVALID = [b"", b"{", b"[1]", b"{},{}", b"\xff"]
PADDED = b' {"n": 0}\n'


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    """Scale the pages down, so that some hundred keys make a long listing."""
    for module in (client_requests, handler):
        monkeypatch.setattr(module, "BULK_KEYS", BULK_KEYS)
    monkeypatch.setattr(client_scans, "PAGE_KEYS", PAGE_KEYS)
    monkeypatch.setattr("kvbus_modes.cp.requests.scans._SLICE_KEYS", SLICE_KEYS)
    next_page = Scan.next_page

    def limited(scan, factory):
        request = next_page(scan, factory)
        if {"bulk", "limit"}.isdisjoint(dict(request.params.options)):
            request.params = request.params.with_fields((("limit", PAGE_KEYS),))
        return request

    monkeypatch.setattr(Scan, "next_page", limited)


@pytest.fixture
def pages(monkeypatch):
    """The replies to all scans."""
    replies, read_page = [], Scan.read_page
    monkeypatch.setattr(Scan, "read_page", lambda scan, reply: (replies.append(reply), read_page(scan, reply))[1])
    return replies


def simulated(mode, nodes=1, **settings):
    return SimulatedCluster(nodes, {"default": Keyspace(name="default", mode=mode, **{"placement": "tags"} | settings)})


def records(client, value_type=dict):
    return client.collection("d/", value_type, hash_tag=True)


def filled(client):
    records(client).put_many(expected := {key: {"n": key[1]} for key in USUAL})
    return expected


def outcomes(iterator):
    """Return the results of a listing, and the number of errors after which it has continued."""
    results, errors = [], 0
    while True:
        try:
            results.extend(iterator)
            return results, errors
        except InvalidValue, Siblings:
            errors += 1


def change(client, model, rng, mode):
    """Write or delete some keys. ``model`` maps each stored key to its values."""
    encode = records(client).encode_key
    kind = rng.choice(["put", "delete", "expire", "ttl", "unusual", "foreign", "invalid", "sibling"])
    keys, value = [*map(encode, rng.sample(USUAL, rng.choice([2, 40])))], b'{"n":%d}' % rng.randrange(10**9)
    if kind == "delete":
        client.delete_many(keys)
    elif kind == "sibling" and mode == "ap":
        for key in keys[:2]:
            client.put(key, value, ctx=b"")
            model.setdefault(key, []).append(value)
        return
    else:
        keys = {"unusual": [*map(encode, UNUSUAL)], "foreign": FOREIGN, "invalid": keys[:2]}.get(kind, keys)
        value = rng.choice([*INVALID, PADDED]) if kind == "invalid" else value
        client.put_many(dict.fromkeys(keys, value), ttl_ms={"expire": SHORT_TTL_MS, "ttl": 3_600_000}.get(kind))
    for key in keys:
        model[key] = [] if kind in ("delete", "expire") else [value]


def valid_items(collection, model):
    return {
        collection.decode_key(key): json.loads(values[0])
        for key, values in model.items()
        if key not in FOREIGN and len(values) == 1 and values[0] not in INVALID
    }


@MODES
@pytest.mark.parametrize(("seed", "nodes", "placement"), [(0, 1, "one"), (1, 3, "tags"), (2, 4, "keys")])
def test_listings_and_counts_agree_with_a_model(pages, mode, seed, nodes, placement):
    rng = Random(f"{mode} {seed}")
    with simulated(mode, nodes, placement=placement) as cluster:
        client = cluster.client("n1")
        collection = records(client, dict if seed % 2 else dict[str, int])
        model = {collection.encode_key(key): [b'{"n":%d}' % key[1]] for key in filled(client)}
        for _ in range(8):
            stored = {key: sorted(values) for key, values in model.items() if values}
            valid, foreign = valid_items(collection, model), len(stored.keys() & FOREIGN)
            items, errors = outcomes(collection.items())
            assert (dict(items), len(items), errors) == (valid, len(valid), len(stored) - len(valid))
            keys, errors = outcomes(collection.keys())
            assert (sorted(map(collection.encode_key, keys)), errors) == (sorted(stored.keys() - FOREIGN), foreign)
            assert collection.count() == len(stored) - foreign
            assert collection.count(("t3",)) == sum(key[0] == "t3" for key in keys)
            assert {entry.key: sorted(entry.values) for entry in client.scan(with_values=True)} == stored
            for _ in range(2):
                change(client, model, rng, mode)
            cluster.sleep(2 * SHORT_TTL_MS / 1000)
    assert any("flat_values" in page for page in pages)
    largest = SLICE_KEYS if (mode, placement) == ("cp", "one") else BULK_KEYS
    assert max(page.get("count", 0) for page in pages) == max(len(page["keys"]) for page in pages) == largest


@MODES
@pytest.mark.asyncio
async def test_mirror_agrees_with_a_model(mode):
    rng = Random(mode)
    with simulated(mode, 3) as cluster:
        writer = cluster.client("n1")
        model = {records(writer).encode_key(key): [b'{"n":%d}' % key[1]] for key in filled(writer)}
        async with cluster.async_client() as client:
            for _ in range(8):
                async with records(client).mirror(on_invalid="skip") as mirror:
                    single = [key for key in mirror if len(model[records(client).encode_key(key)]) < 2]
                    assert {key: mirror[key] for key in single} == valid_items(records(client), model)
                for _ in range(2):
                    change(writer, model, rng, mode)
                await asyncio.sleep(2 * SHORT_TTL_MS / 1000)


@pytest.mark.asyncio
async def test_watch_takes_values_revisions_and_ttls_from_the_pages(monkeypatch):
    read, read_keys = NodeWatch._read, []
    monkeypatch.setattr(
        NodeWatch, "_read", lambda watch, keys, **more: (read_keys.extend(keys), read(watch, keys, **more))[1]
    )
    with simulated("cp", 3, rev_base=1 << 40) as cluster:
        async with cluster.async_client() as client:
            keys = [b"{%d}" % number for number in range(120)]
            await client.put_many(zip(keys, keys, strict=True))
            await client.touch(keys[0], 5000)
            replies = await client.get_many(keys)
            async with client.watch() as changes:
                initial = [await anext(changes) for _ in keys]
                assert sorted(initial) == sorted((each.value, each.values, each.ctx, each.rev) for each in replies)
                assert not read_keys
                later = [(await anext(changes))[:2] for _ in range(2)]
                assert later == [(None, ()), (keys[0], [])]


@MODES
def test_typed_keyspace_lists_and_counts_its_sets(mode):
    with simulated(mode, typed=True) as cluster:
        expected = filled(client := cluster.client("n1"))
        sets = [records(client).encode_key((f"t{number}", 1000)) for number in range(7)]
        client.put_many(dict.fromkeys(sets, TypedValue(members=frozenset({b"m"}))))
        items, errors = outcomes(records(client).items())
        assert (dict(items), errors, records(client).count()) == (expected, 7, len(expected) + 7)


@MODES
@pytest.mark.parametrize("reverse", [False, True])
def test_each_page_of_a_collection_takes_one_request(pages, mode, reverse):
    with simulated(mode, 3) as cluster:
        filled(client := cluster.client("n1"))
        found, cursor = [], None
        for _ in range(6):
            items, cursor, _ = records(client).page(("t6",), limit=7, cursor=cursor, reverse=reverse)
            found += [key for key, _ in items]
    assert (found, cursor, len(pages)) == (sorted(USUAL[6::7], reverse=reverse), None, 6)


def test_long_listing_reads_one_page_ahead(pages):
    with simulated("ap", placement="one") as cluster:
        filled(client := cluster.client("n1"))
        fetched = [len(pages) for _ in records(client).items()]
    assert fetched[: PAGE_KEYS + BULK_KEYS + 1] == [1] * PAGE_KEYS + [3] * BULK_KEYS + [4]


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("error", [KeyboardInterrupt(), RequestTimeout("late")], ids=["signal", "timeout"])
def test_listing_continues_after_an_exception_in_reading_ahead(monkeypatch, moment, error):
    def interrupted(client, operation, meanwhile):
        if not errors:
            return overlap(client, operation, meanwhile)
        if moment == "after":
            meanwhile()
        raise errors.pop()

    overlap, errors = Client._overlap, [error] * 3

    with simulated("cp") as cluster:
        filled(client := cluster.client("n1"))
        expected, items, found, interrupts = [*records(client).items()], records(client).items(), [], 0
        monkeypatch.setattr(Client, "_overlap", interrupted)
        while len(found) < len(expected):
            try:
                found.append(next(items))
            except KeyboardInterrupt:
                interrupts += 1
        assert (found, next(items, None), interrupts) == (expected, None, 3 * isinstance(error, KeyboardInterrupt))
        assert not errors


def test_lasting_error_follows_the_page_that_was_read_ahead():
    with simulated("ap", placement="one") as cluster:
        filled(client := cluster.client("n1", deadline_ms=300))
        expected, items = [*records(client).items()], records(client).items()
        found = [next(items) for _ in range(PAGE_KEYS + 1)]
        fault = cluster.hang("n1")
        found += [next(items) for _ in range(2 * BULK_KEYS - 1)]
        for _ in range(2):
            with pytest.raises((RequestTimeout, Unreachable)):
                next(items)
        fault.end()
        cluster.sleep(3)
        assert [*found, *items] == expected


@pytest.mark.asyncio
async def test_asyncio_listing_continues_after_a_cancellation_at_any_point():
    with simulated("cp") as cluster:
        filled(cluster.client("n1"))
        async with cluster.async_client() as client:
            expected = [item async for item in records(client)]
            rng, items, found, cancellations = Random(1), records(client).items(), [], 0
            while len(found) < len(expected):
                step = asyncio.Task(anext(items), loop=asyncio.get_running_loop(), eager_start=True)
                for _ in range(0 if step.done() else rng.randrange(4)):
                    await asyncio.sleep(rng.choice([0, 0, 0.002]))
                cancellations += step.cancel()
                found += [
                    each for each in await asyncio.gather(step, return_exceptions=True) if isinstance(each, tuple)
                ]
            assert (found, await anext(items, None)) == (expected, None)
            assert cancellations > 10


def test_exception_that_is_not_about_a_value_is_raised_and_omits_nothing():
    def validate(value):
        if value["n"] == 150 and failures:
            raise failures.pop()
        return value

    with simulated("cp") as cluster:
        expected, failures = filled(client := cluster.client("n1")), [TimeoutError()]
        items, found = records(client, Annotated[dict, AfterValidator(validate)]).items(), []
        with pytest.raises(TimeoutError):
            found.extend(items)
        found.extend(items)
    assert sorted(found) == sorted(expected.items())


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"bulk": True, "limit": BULK_KEYS + 1}, "limit"),
        ({"bulk": 1}, "bulk"),
        ({"count": True}, "count must be a map"),
        ({"count": {"prefix_bytes": 3}, "prefix": b"d/"}, "prefix_bytes"),
        ({"count": {}, "with_values": True}, "omit with_values"),
        ({"bulk": True, "index": {"id": "0" * 16}}, "neither bulk nor count"),
    ],
)
def test_invalid_fields_are_refused(fields, message):
    with simulated("cp") as cluster:
        client = cluster.client("n1")
        request = Scan(client._defaults, b"", False, 1, {}).next_page(client._caller.factory)
        request.params = request.params._replace(options=tuple({"prefix": b"", **fields}.items()))
        with pytest.raises(BadRequest, match=message):
            client._one(request)


@MODES
def test_only_a_bulk_page_has_flat_values(mode, pages):
    with simulated(mode) as cluster:
        client = cluster.client("n1")
        client.put("k", "v")
        assert [entry.value for entry in client.scan(with_values=True, page_keys=5)] == [b"v"]
    assert [page["values"] for page in pages if page["keys"]] == [[[b"v"]]]
