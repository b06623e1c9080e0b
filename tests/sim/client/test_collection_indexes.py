"""A collection's index finds records by their fields, or fails with an error that names the fix."""

import asyncio
import shlex
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice

import pytest
from pydantic import BaseModel

from kvbus import BadRequest, IndexNotReady, InvalidValue, Unauthorized, Unreachable, Unsupported
from kvbus.client.sync import listing
from kvbus.core.indexes.query import COLLECTION_KEYS
from kvbus.core.topology.features import FEATURES
from kvbus.wire import request_options
from tests.sim.support.indexes import cp_cluster
from tests.sim.support.old_members import run_old_version

KEYSPACES = {
    "default": {"mode": "cp", "placement": "tags", "value_bytes": 500_000},
    "cache": {},
    "typed": {"mode": "cp", "typed": True},
}
pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces=KEYSPACES)
MONDAY = datetime(2027, 1, 4, tzinfo=UTC)


class Ticket(BaseModel):
    status: str = "open"
    updated: datetime | None = None


TICKETS = {
    (tenant, number): Ticket(status="closed" if number % 3 else "open", updated=MONDAY - timedelta(days=number))
    for tenant in ("acme", "ac", 7)
    for number in range(12)
}


@pytest.fixture
def tickets(kvbus_cluster):
    with kvbus_cluster.client() as client:
        collection = client.collection("ticket/", Ticket, hash_tag=True)
        collection.put_many(TICKETS)
        yield collection


def created(collection, *fields, **options):
    index = collection.index(*fields, **options)
    index.create()
    return index


def numbers(items):
    return [item.key[1] for item in items]


def test_query_returns_the_records_of_a_tag_in_the_order_of_the_fields(tickets):
    index = created(tickets, "status", "updated")
    assert [*index.items(("acme", "open"))] == [(("acme", each), TICKETS["acme", each]) for each in (9, 6, 3, 0)]
    assert numbers(index.items((7, "open"), reverse=True, limit=3)) == [0, 3, 6]
    assert numbers(index.items(("ac", "open"), start=MONDAY - timedelta(days=6), end=MONDAY)) == [6, 3]
    assert numbers(index.items(("ac",), start="d")) == [9, 6, 3, 0]
    assert [index.count(parts) for parts in [(), ("acme",), ("acme", "closed"), ("other",)]] == [36, 12, 8, 0]


def test_index_across_tags_needs_no_tag(tickets):
    index = created(tickets, "updated", across_tags=True)
    assert {item.key for item in index.items((MONDAY,))} == {("acme", 0), ("ac", 0), (7, 0)}
    tickets.put(("acme", 0), Ticket())
    assert (numbers(index.items((None,))), index.count(end=MONDAY + timedelta(days=1))) == ([0], 35)


@pytest.mark.parametrize("limit", [1, 5, 12, 13])
def test_pages_are_full_and_cover_the_query(tickets, limit):
    index = created(tickets, "updated")
    pages = [index.page(("acme",), limit=limit)]
    while pages[-1].cursor:
        pages.append(index.page(("acme",), limit=limit, cursor=pages[-1].cursor))
    assert [numbers(page.items) for page in pages] == [
        [*range(11, -1, -1)][at : at + limit] for at in range(0, 12, limit)
    ]


def test_results_span_several_requests(kvbus_cluster):
    with kvbus_cluster.client() as client:
        large = client.collection("large/")
        large.put_many({(each,): {"rank": -each, "text": "x" * 400_000} for each in range(12)})
        index = created(large, "number:rank")
        assert len(client.index_page(index.id, "large/").keys) < 11
        assert [item.key for item in index.page(limit=11).items] == [(each,) for each in range(11, 0, -1)]
        assert [item.key for item in index.items()] == [(each,) for each in range(11, -1, -1)]


def test_cursor_of_another_query_is_refused(tickets):
    index, other = created(tickets, "status"), created(tickets, "updated")
    cursor = index.page(("acme",), limit=1).cursor
    for page in (
        lambda: index.page(("ac",), cursor=cursor),
        lambda: index.page(("acme",), reverse=True, cursor=cursor),
        lambda: other.page(("acme",), cursor=cursor),
        lambda: tickets.page(("acme",), cursor=cursor),
        lambda: index.page(("acme",), cursor=tickets.page(("acme",), limit=1).cursor),
        lambda: index.page(("acme",), cursor="?"),
    ):
        with pytest.raises(BadRequest, match="cursor"):
            page()


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"parts": "acme"}, TypeError, r"must be a tuple, such as \('acme',\)"),
        ({"start": "open"}, BadRequest, "need a tag"),
        ({"parts": ("acme", "open", MONDAY)}, BadRequest, "which has the tag, status"),
        ({"parts": ("acme", "open"), "end": MONDAY}, BadRequest, "more values and bounds"),
        ({"parts": ("acme", MONDAY)}, TypeError, "status has the kind text"),
        ({"parts": ("acme",), "start": "x" * 257}, BadRequest, "shorten the bound"),
        ({"limit": None}, ValueError, r"use items\(\)"),
        ({"with_rev": True}, TypeError, "takes no option 'with_rev'"),
    ],
)
def test_invalid_query_is_refused(tickets, arguments, error, message):
    with pytest.raises(error, match=message):
        created(tickets, "status").page(**arguments)


def test_misfits_are_listed_and_invalid_values_are_reported(kvbus_cluster, tickets):
    index = created(tickets, "status")
    with kvbus_cluster.client() as client:
        for name, value in (("text", "x"), ("number", '{"status":1}'), ("time", '{"updated":"x"}')):
            client.put(tickets.encode_key(("new", name)), value)
    tickets.put(("new", "valid"), Ticket())
    assert [*index.misfits()] == [*index.misfits(("new",))] == [("new", "number"), ("new", "text")]
    items = index.items(("new", "open"))
    with pytest.raises(InvalidValue):
        next(items)
    assert [*items] == index.page(("new", "open"), limit=1, on_invalid="skip").items == [(("new", "valid"), Ticket())]


def test_missing_index_fails_at_once_with_the_command_that_adds_it(kvbus_cluster, tickets):
    @dataclass
    class Later:
        status: str = "new"

    older = created(tickets, "status")
    with kvbus_cluster.client() as client:
        index, started_at = client.collection("ticket/", Later, hash_tag=True).index("status"), kvbus_cluster.now()
        for query in (index.page, index.count, lambda: next(index.items()), lambda: next(index.misfits())):
            with pytest.raises(IndexNotReady, match=f"{older.id} has the same fields with other defaults") as caught:
                query()
    assert kvbus_cluster.now() - started_at < 0.5
    command = shlex.split(caught.value.message.partition("or run: ")[2])
    assert command == ["kvbus", "index", "add", "--ks", "default", index.definition]


def test_create_needs_an_administrator_only_for_a_missing_index(kvbus_cluster, tickets, monkeypatch):
    def refuse(*_):
        raise Unauthorized("the role is read")

    created(tickets, "status")
    with kvbus_cluster.client() as client:
        monkeypatch.setattr(client, "admin", refuse)
        collection = client.collection("ticket/", Ticket, hash_tag=True)
        assert created(collection, "status").count() == len(TICKETS)
        with pytest.raises(Unauthorized, match="an administrator can add the index with: kvbus index add --ks default"):
            created(collection, "updated")


def test_dropped_index_is_missing_until_it_is_created_again():
    with cp_cluster(3) as cluster, cluster.client() as client:
        records = client.collection("r/")
        records.put("k", {"n": 1})
        index = records.index("number:n")
        for _ in range(5):
            index.create()
            index.create()
            assert index.count((1,)) == 1
            index.drop()
        index.drop()
        with pytest.raises(IndexNotReady, match="call create"):
            index.count()


def test_query_waits_for_an_incomplete_index_until_its_deadline(kvbus_cluster):
    with kvbus_cluster.client() as client:
        records = client.collection("r/", hash_tag=True)
        records.put_many({("one", each): {"n": each} for each in range(1500)})
        index = records.index("number:n")
        client.admin("keyspace", {"name": "default", "add_index": index.definition})
        started_at = kvbus_cluster.now()
        with pytest.raises(IndexNotReady, match="still being built"):
            index.count(("one",), deadline_ms=30)
        assert kvbus_cluster.now() - started_at == pytest.approx(0.03, abs=0.01)
        assert index.count(("one",)) == 1500


@pytest.mark.parametrize("keyspace", ["cache", "typed"])
def test_keyspace_without_indexes_is_refused(kvbus_cluster, keyspace):
    with kvbus_cluster.client(keyspace=keyspace) as client:
        index = client.collection("r/").index("text:name")
        for call in (index.create, index.page, index.count):
            with pytest.raises(Unsupported, match="only a CP keyspace that is not typed"):
                call()


@pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": KEYSPACES["default"]})
@pytest.mark.asyncio
async def test_create_outlasts_an_outage(kvbus_cluster):
    async with kvbus_cluster.async_client(deadline_ms=500) as client:
        records = client.collection("r/", hash_tag=True)
        await records.put_many({("one", each): {"n": each} for each in range(1000)}, deadline_ms=5000)
        index = records.index("number:n")
        creating = asyncio.create_task(index.create())
        await asyncio.sleep(0.05)
        with kvbus_cluster.hang("n1"), kvbus_cluster.hang("n2"):
            await asyncio.sleep(5)
            assert not creating.done()
        await creating
        assert [item.value async for item in index.items(("one",), start=998)] == [{"n": 998}, {"n": 999}]


def test_create_fails_if_no_node_is_reachable(kvbus_cluster):
    kvbus_cluster.kill("n1")
    with kvbus_cluster.client(deadline_ms=200) as client, pytest.raises(Unreachable):
        client.collection("r/").index("text:name").create()


@pytest.mark.parametrize("step", [100, -100], ids=["ascending", "descending"])
def test_loop_that_moves_its_records_ahead_gets_each_once(kvbus_cluster, monkeypatch, step):
    monkeypatch.setattr(listing, "PAGE_KEYS", 4)
    prices, visited = kvbus_cluster.client().collection("price/"), []
    prices.put_many({(each,): {"cents": each} for each in range(10)})
    for key, price in islice(created(prices, "number:cents").items(reverse=step < 0), 30):
        prices.put(key, {"cents": price["cents"] + step})
        visited.append(key[0])
    assert visited == sorted(range(10), reverse=step < 0)


@pytest.mark.asyncio
async def test_loop_that_moves_its_misfits_ahead_gets_each_once(kvbus_cluster, monkeypatch):
    monkeypatch.setattr("kvbus.client.layers.index.PAGE_KEYS", 4)
    async with kvbus_cluster.async_client() as client:
        records, visited = client.collection("r/"), []
        await records.put_many({(each,): {"a": "?", "b": "?"} for each in range(10)})
        await (index := records.index("number:a", "number:b")).create()
        async for key in index.misfits():
            await records.put(key, {"a": 1, "b": "?"})
            visited.append(key[0])
    assert visited == [*range(10)]


def test_page_that_is_lost_to_an_interrupt_is_returned_by_the_next_step(tickets, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    items = created(tickets, "updated").items(("acme",))
    with monkeypatch.context() as patch:
        patch.setattr("kvbus.client.sync.index.without_keys", interrupt)
        with pytest.raises(KeyboardInterrupt):
            next(items)
    assert numbers(items) == [*range(11, -1, -1)]


@pytest.mark.parametrize("old_member", [None, "coordinator", "other"])
def test_count_skips_the_keys_that_the_collection_skips_once_all_members_are_upgraded(monkeypatch, old_member):
    if old_member == "other":
        run_old_version(monkeypatch, "n4", features=tuple(each for each in FEATURES if each != COLLECTION_KEYS))
    if old_member == "coordinator":
        monkeypatch.setitem(request_options._FIELDS, "scan", request_options._FIELDS["scan"] - {COLLECTION_KEYS})
    with cp_cluster(4) as cluster:
        client = cluster.client("n1")
        records = client.collection("r/")
        records.put_many({key: {"n": 1} for key in ["", "a b", (-1, "{"), *((each,) for each in range(30))]})
        client.put_many({f"r/my notes {each}": '{"n": 1}' for each in range(30)})
        index = created(records, "number:n")
        assert (records.count(), index.count((1,))) == (33, 33 if old_member is None else 63)
        assert client.index_page(index.id, "r/", count=True).counted == 63
        if old_member is not None:
            with pytest.raises((BadRequest, Unsupported), match=COLLECTION_KEYS):
                client.index_page(index.id, "r/", count=True, collection_keys=True)
