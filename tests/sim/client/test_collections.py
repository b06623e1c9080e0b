"""Collections store typed values as JSON, in both clients."""

from __future__ import annotations

import json
import re
import sys
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count, permutations
from zlib import crc32

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, RootModel

from kvbus import BadRequest, ConfigError, InvalidValue, Siblings
from kvbus.client.collection.cursors import cursor_text
from kvbus.client.values.json_codec import JsonCodec
from tests.programs import output_of
from tests.sim.support.worlds import settled_world

KEYSPACES = {
    f"{mode}-{placement}": {"mode": mode, "placement": placement}
    for mode in ("ap", "cp")
    for placement in ("keys", "tags", "one")
}
pytestmark = pytest.mark.kvbus(mode="sim", keyspaces={"shop": KEYSPACES["cp-tags"]})
_numbers = count()


class Device(BaseModel):
    name: str
    seen_at: datetime | None = Field(default=None, alias="seenAt")


class Limit(BaseModel):
    highest: float | None


class UnboundedLimit(Limit, ser_json_inf_nan="strings"):
    lowest: float | None = Field(default=None, deprecated=True)


@dataclass
class Sensor:
    unit: str
    readings: list[float] = field(default_factory=list)


@dataclass
class Station:
    sensors: dict[str, Sensor]
    height: int | None = None


@dataclass
class Visit:
    at: datetime


@pytest.fixture(scope="module")
def world():
    world = settled_world(4)
    for name, keyspace in KEYSPACES.items():
        world.change_members("admin.keyspace", {"name": name, **keyspace})
    world.timeline.run(4)
    return world


@pytest.fixture(scope="module")
def client(world):
    return world.client(keyspace="cp-tags")


@pytest.fixture
def prefix():
    return f"{next(_numbers)}/"


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (
            Device,
            Device(name="é", seenAt=datetime(2030, 1, 1, tzinfo=UTC)),
            {"name": "é", "seen_at": "2030-01-01T00:00:00Z"},
        ),
        (
            Station,
            Station({"a": Sensor("K", [1, 2.5])}),
            {"sensors": {"a": {"unit": "K", "readings": [1, 2.5]}}, "height": None},
        ),
        (Visit, Visit(datetime(2030, 1, 1, tzinfo=UTC)), {"at": "2030-01-01T00:00:00Z"}),
        (set[int], {1}, [1]),
        (object, {"a": [None]}, {"a": [None]}),
        (int, 0, 0),
        (UnboundedLimit, UnboundedLimit(highest=float("inf")), {"highest": "Infinity", "lowest": None}),
    ],
)
def test_values_are_stored_as_json(client, prefix, kind, value, stored):
    values = client.collection(prefix, kind)
    values.put("a", value, ttl_ms=60_000)
    assert json.loads(client.get(f"{prefix}a").value) == stored
    assert (values.get("a"), values.get_many(["b", "a"]), list(values)) == (value, [None, value], [("a", value)])
    assert dict(values) == {"a": value}
    values.delete("a")
    assert values.get("a") is None


@pytest.mark.parametrize("keyspace", ["ap-keys", "cp-tags"])
def test_in_finds_the_keys_that_exist(client, prefix, keyspace):
    values = client.collection(prefix, int, keyspace=keyspace)
    values.put("a", 0)
    values.put(("b", 1), 0)
    assert [key in values for key in ("a", ("b", 1), "b", ("a", 0))] == [True, True, False, False]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Device, Device.model_construct(name=7)),
        (Device, Sensor("K")),
        (Station, Station({"a": Sensor(7)})),
        (Sensor, Sensor("K", [float("nan")])),
        (float | None, float("inf")),
        (list[Limit], [Limit(highest=None), Limit(highest=float("inf"))]),
        (dict[int, object], {1: (0, float("nan"))}),
        (RootModel[float | None], RootModel[float | None](float("-inf"))),
        (int, True),
        (object, b"bytes"),
        (object, None),
    ],
)
def test_a_value_that_does_not_fit_is_not_stored(client, prefix, kind, value):
    with pytest.raises(InvalidValue, match=r"\('acme', 7\)"):
        client.collection(prefix, kind).put(("acme", 7), value)
    assert list(client.scan(prefix)) == []


@pytest.mark.parametrize("kind", [Device, Sensor])
@pytest.mark.parametrize("stored", [b"{}", b"[]", b"\xff", b""])
def test_a_stored_value_that_does_not_fit_names_its_key(client, prefix, kind, stored):
    values = client.collection(prefix, kind)
    client.put(f"{prefix}a", stored)
    for read in (lambda: values.get("a"), values.page, lambda: list(values), lambda: values.modify("a", print)):
        with pytest.raises(InvalidValue, match="key 'a'"):
            read()


def test_pydantic_is_imported_only_when_a_type_needs_it(monkeypatch):
    program = """
import sys, kvbus
kvbus.Client("inproc://unused").collection("pump/", dict)
print("pydantic" in sys.modules)
"""
    assert output_of(sys.executable, "-c", program).strip() == "False"
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(ConfigError, match="Visit needs pydantic"):
        JsonCodec(Visit)


def test_siblings_raise_unless_the_collection_merges_them(client, prefix):
    for value in ("[1]", "[2]"):
        client.put(f"{prefix}a", value, ctx=b"", keyspace="ap-keys")
    plain = client.collection(prefix, list[int], keyspace="ap-keys")
    for read in (lambda: plain.get("a"), plain.page):
        with pytest.raises(Siblings, match="The key is 'a'") as raised:
            read()
        assert "The key is 'a'" in raised.value.__notes__[0]
    merging = client.collection(
        prefix, list[int], keyspace="ap-keys", merge=lambda all_: sorted(each[0] for each in all_)
    )
    assert merging.page().items == [("a", [1, 2])]
    assert merging.modify("a", lambda value: [*value, 3]) == plain.get("a") == [1, 2, 3]


@pytest.mark.parametrize("keyspace", KEYSPACES)
@settings(max_examples=12, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(
    keys=st.sets(st.tuples(st.sampled_from(["a", "ab", "a#", ""]), st.integers(-20, 20)), max_size=24),
    deleted=st.integers(0, 6),
    limit=st.integers(1, 7),
    hash_tag=st.booleans(),
)
def test_paging_returns_every_key_once(client, keyspace, keys, deleted, limit, hash_tag):
    numbers, keys = client.collection(f"{next(_numbers)}/", int, keyspace=keyspace, hash_tag=hash_tag), sorted(keys)
    for key in keys:
        numbers.put(key, key[1])
    for key in keys[:deleted]:
        numbers.delete(key)
    # The pages of one hash tag must be sorted, which the placement keys cannot promise.
    for parts in [()] if hash_tag and keyspace.endswith("keys") else [(), ("a",)]:
        pages = [numbers.page(parts, limit=limit)]
        while cursor := pages[-1].cursor:
            assert re.fullmatch(r"[\w-]+", cursor)
            pages.append(numbers.page(parts, cursor=cursor, limit=limit))
        found = [item for page in pages for item in page.items]
        assert sorted(found) == [(key, key[1]) for key in keys[deleted:] if key[: len(parts)] == parts]
        assert [len(page.items) for page in pages] == [
            min(limit, left) for left in range(len(found), 0, -limit)
        ] or not found
        if parts and (keyspace.endswith("one") or (keyspace.endswith("tags") and hash_tag)):
            assert found == sorted(found)


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_no_cursor_leads_to_the_keys_of_another_tenant(client, prefix, keyspace):
    numbers = client.collection(prefix, int, keyspace=keyspace, hash_tag=not keyspace.endswith("keys"))
    for key in [(tenant, number) for tenant in "abc" for number in range(4)]:
        numbers.put(key, 1)
    own = urlsafe_b64decode(numbers.page(("b",), limit=1).cursor + "==")
    others = [urlsafe_b64decode(numbers.page((tenant,), limit=1).cursor + "==") for tenant in "ac"]
    # A user can copy the first four bytes, which identify the listing, to any position.
    for forged in (*(own[:4] + other[4:] for other in others), own[:6], own[:4] + bytes(2)):
        with suppress(BadRequest):
            page = numbers.page(("b",), cursor=urlsafe_b64encode(forged).decode())
            assert {key[0] for key, _ in page.items} <= {"b"}


def test_cursor_of_another_listing_is_refused(client, prefix):
    numbers = client.collection(prefix, int, keyspace="cp-one")
    for number in range(3):
        numbers.put(("a", number), number)
    cursor = numbers.page(("a",), limit=1).cursor
    for collection, parts, wrong in (
        (numbers, ("b",), cursor),
        (client.collection(f"other-{prefix}", int, keyspace="cp-one"), ("a",), cursor),
        (client.collection(prefix, int, keyspace="ap-one"), ("a",), cursor),
        *((numbers, ("a",), each) for each in (cursor[:6], "AAA", "A", "é", "a b", 5, cursor.encode())),
    ):
        with pytest.raises(BadRequest, match="cursor of an earlier page"):
            collection.page(parts, cursor=wrong)
    orders = {"reverse": True}, {"start": ("a", 0)}, {"end": ("a", 9)}
    for order, other in permutations((*orders, {}), 2):
        if order:
            with pytest.raises(BadRequest, match="cursor of an earlier page"):
                numbers.page(("a",), cursor=numbers.page(("a",), limit=1, **order).cursor, **other)


def test_a_bound_can_be_a_stored_key_and_options_of_a_plain_read_are_accepted(client, prefix):
    numbers = client.collection(prefix, int, keyspace="cp-one")
    numbers.put_many(dict.fromkeys("abcd", 1))
    assert [*numbers.items(start=f"{prefix}c".encode(), with_rev=True)] == [("c", 1), ("d", 1)]
    assert numbers.get("a", with_ttl=True) == 1


def test_a_reversed_listing_of_several_hash_tags_fails_if_it_is_out_of_order(client, prefix):
    numbers = client.collection(prefix, int, keyspace="cp-one", hash_tag=True)
    numbers.put_many({"a": 1, "b": 2})
    assert [*numbers.keys(reverse=True)] == ["b", "a"]
    numbers.put("ab", 3)
    with pytest.raises(BadRequest, match="same first part"):
        numbers.page(reverse=True)


def test_mistakes_are_refused_with_the_remedy(client, prefix):
    numbers = client.collection(prefix, int, keyspace="cp-one")
    for error, remedy, call in [
        (TypeError, r"such as \('acme',\)", lambda: numbers.page("acme")),
        (TypeError, "use get", lambda: numbers.get_many(("acme", 7))),
        (TypeError, "use delete", lambda: numbers.delete_many("acme")),
        (TypeError, "no option 'with_values'", lambda: numbers.page(with_values=False)),
        (TypeError, "no option 'ttl_ms'", lambda: numbers.clear(ttl_ms=1)),
        (TypeError, "no option 'if_rev'", lambda: numbers.put_many({"a": 1}, if_rev=0)),
        (TypeError, "with if_rev takes no option 'w'", lambda: numbers.put("a", 1, if_rev=0, w=2)),
        (TypeError, "if_rev must be an int", lambda: numbers.delete("a", if_rev="7")),
        (ValueError, "whole key that begins with", lambda: numbers.keys(("acme",), start=(100,))),
        (ValueError, "'raise' or 'skip'", lambda: numbers.items(on_invalid="ignore")),
        (ValueError, "use items", lambda: numbers.page(limit=None)),
        (ValueError, "would delete every key", client.collection("").clear),
        (TypeError, "to collection", lambda: numbers.get("a", keyspace="other")),
        (ValueError, "above 0", lambda: numbers.page(limit=0)),
        (ValueError, "omit hash_tag", lambda: client.collection("{a}/", hash_tag=True)),
        (BadRequest, "pass keyspace='cp-one'", lambda: client.transact(numbers.within)),
    ]:
        with pytest.raises(error, match=remedy):
            call()


def test_collections_take_part_in_a_transaction(client, prefix):
    devices = client.collection(f"{prefix}device/", Device, hash_tag=True)
    counts = client.collection(f"{prefix}count/", int, hash_tag=True)

    def add(t):
        number = (counts.within(t).get("acme") or 0) + 1
        counts.within(t).put("acme", number)
        devices.within(t).put(("acme", number), Device(name="pump"))
        devices.within(t).delete(("acme", number - 1))

    client.transact(add)
    client.transact(add)
    assert (list(devices), counts.get("acme")) == ([(("acme", 2), Device(name="pump"))], 2)


@pytest.mark.asyncio
async def test_the_asyncio_collection_has_the_same_methods(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        numbers = client.collection("n/", int, hash_tag=True)

        async def double(t):
            numbers.within(t).put(("a", 2), 2 * await numbers.within(t).get(("a", 1)))

        async with numbers.watch(("a",)) as changes:
            assert await anext(changes) == (None, None)
            await numbers.put(("ab", 1), 9)
            assert await numbers.modify(("a", 1), lambda value: (value or 0) + 3) == 3
            assert await anext(changes) == (("a", 1), 3)
            await numbers.delete(("a", 1))
            assert await anext(changes) == (("a", 1), None)
        await numbers.put(("a", 1), 4)
        await client.transact(double)
        assert (await numbers.get(("a", 2)), await numbers.get_many([("a", 1), "x"])) == (8, [4, None])
        assert (await numbers.page(("a",))).items == [(("a", 1), 4), (("a", 2), 8)]
        assert len([item async for item in numbers]) == 3


@pytest.mark.asyncio
async def test_the_asyncio_listing_continues_after_an_invalid_value(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        numbers = client.collection("n/", int, hash_tag=True)
        await client.collection("n/", hash_tag=True).put(("a", 1), "one")
        await numbers.put(("a", 2), 2)
        items = numbers.items(("a",))
        with pytest.raises(InvalidValue):
            await anext(items)
        assert [item async for item in items] == [(("a", 2), 2)]


def test_a_result_that_would_change_is_refused_before_the_commit(client, prefix):
    def write(t):
        t.put(f"{prefix}a", "1")
        return UnboundedLimit(highest=1)

    with pytest.raises(InvalidValue, match="as Limit instead of UnboundedLimit"):
        client.transact(write, id="1", result_type=Limit)
    assert not client.exists(f"{prefix}a")
    assert client.transact(write, id="1", result_type=Limit, exact=False) == UnboundedLimit(highest=1)
    client.collection(prefix, Limit, exact=False).put("b", UnboundedLimit(highest=1))


def test_bounds_apply_to_string_keys(client, prefix):
    users = client.collection(prefix, int, keyspace="cp-one")
    users.put_many(dict.fromkeys(["anna", "m", "mia", "tom"], 1))
    assert [key for key, _ in users.page(start="m").items] == ["m", "mia", "tom"]
    assert list(users.keys(end="m")) == ["anna"]


def test_only_a_whole_listing_works_if_the_placement_ignores_the_hash_tag(client, prefix):
    log = client.collection(prefix, int, keyspace="cp-keys", hash_tag=True)
    log.put_many({("acme", number): number for number in range(12)})
    assert len(log.page().items) == len(list(log.keys(("acme",)))) == 12
    with pytest.raises(BadRequest, match="cp-keys has placement keys"):
        list(log.items(("acme",), limit=10))


def test_listings_can_skip_invalid_values_and_foreign_keys(client, prefix, caplog):
    numbers = client.collection(prefix, int, keyspace="cp-one")
    numbers.put_many(dict.fromkeys("acde", 1))
    client.put_many({f"{prefix}b": "private", f"{prefix}c c": "1"}, keyspace="cp-one", raise_on_error=True)
    with pytest.raises(InvalidValue, match='on_invalid="skip"'):
        numbers.page()
    first = numbers.page(limit=3, on_invalid="skip")
    assert [key for key, _ in first.items + numbers.page(cursor=first.cursor).items] == list("acde")
    assert [key for key, _ in numbers.items(limit=3, on_invalid="skip")] == list("acd")
    assert [text in caplog.text for text in ("'b'", "c c", "private")] == [True, True, False]
    assert (list(numbers.keys(on_invalid="skip")), numbers.count(), numbers.clear()) == (list("abcde"), 5, 5)
    assert [entry.key for entry in client.scan(prefix, keyspace="cp-one")] == [f"{prefix}c c".encode()]


def test_a_batch_with_an_invalid_value_writes_nothing(client, prefix):
    numbers = client.collection(prefix, int)
    with pytest.raises(InvalidValue, match="key 'b'"):
        numbers.put_many({"a": 1, "b": "two"})
    assert numbers.count() == 0


@pytest.mark.asyncio
async def test_a_collection_without_a_prefix_omits_the_results_of_transactions(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        everything = client.collection("", int)
        await client.transact(lambda t: everything.within(t).put("a", 1) or 2, id="1", result_type=int)
        assert len([entry async for entry in client.scan()]) == 2
        assert (await everything.page()).items == [item async for item in everything] == [("a", 1)]
        assert ([key async for key in everything.keys(())], await everything.count()) == (["a"], 1)
        await client.put("b", "two")
        async with everything.watch(on_invalid="skip") as changes:
            assert [await anext(changes), await anext(changes)] == [("a", 1), (None, None)]


@pytest.mark.parametrize("hash_tag", [False, True])
def test_stored_key_is_decoded_by_its_own_collection_only(world, hash_tag):
    client, prefix = world.client(keyspace="cp-tags"), f"decoded{next(_numbers)}"
    orders, users = (client.collection(f"{prefix}/{name}/", hash_tag=hash_tag) for name in ("order", "user"))
    orders.put(("a b", 7), "tea")
    (entry,) = client.scan(prefix + "/")
    assert entry.key == orders.encode_key(("a b", 7))
    assert (orders.decode_key(entry.key), users.decode_key(entry.key)) == (("a b", 7), None)
    with pytest.raises(InvalidValue):
        orders.decode_key(entry.key + b"!")


@pytest.mark.parametrize("keyspace", ["cp-tags", "ap-one"])
def test_a_collection_with_a_hash_tag_omits_a_nested_collection(client, prefix, keyspace):
    orders, lines = (client.collection(prefix + name, int, keyspace=keyspace, hash_tag=True) for name in ("", "lines/"))
    orders.put(("acme", 1), 1)
    lines.put(("acme", 1, 1), 2)
    assert list(orders.items()) == orders.page().items == [(("acme", 1), 1)]
    assert (orders.count(), orders.clear(), lines.count()) == (1, 1, 1)


def test_a_hash_tag_does_not_let_clear_take_an_empty_prefix(client):
    with pytest.raises(ValueError, match="the prefix is empty"):
        client.collection("", hash_tag=True).clear()


@pytest.mark.parametrize("keyspace", ["cp-keys", "ap-keys"])
def test_the_shortest_page_of_a_hash_tag_is_refused_if_the_placement_does_not_sort(client, prefix, keyspace):
    log = client.collection(prefix, int, keyspace=keyspace, hash_tag=True)
    log.put(("acme", 1), 1)
    for read in (lambda: log.page(("acme",), limit=1), lambda: list(log.keys(("acme",), limit=1))):
        with pytest.raises(BadRequest, match=f"{keyspace} has placement keys"):
            read()


def test_a_page_takes_the_cursor_of_a_scan_that_also_listed_a_nested_collection(client, prefix):
    """Version 0.12.0 issued such cursors."""
    orders, lines = (client.collection(prefix + name, int, keyspace="cp-one", hash_tag=True) for name in ("", "lines/"))
    orders.put(("acme", 1), 1)
    lines.put_many({("acme", number): 2 for number in range(3)})
    position = client.scan_page(prefix, page_keys=1, keyspace="cp-one").cursor
    cursor = cursor_text(crc32(f"cp-one{prefix}".encode()).to_bytes(4) + position)
    assert orders.page(cursor=cursor).items == [(("acme", 1), 1)]
