"""Queries and counts of an index return exactly the matching records, or an error that names the fix."""

import pytest

from kvbus import BadRequest, IndexNotReady
from kvbus.core.indexes.definition import Definition, Field
from kvbus.core.topology.features import FEATURES, MOVING_BOUNDS
from kvbus_modes.cp.indexes import empty_ranges
from kvbus_modes.cp.indexes.builder import IndexBuilder
from kvbus_modes.cp.requests import index_queries
from tests.sim.support.indexes import (
    BY_RANK,
    BY_STATUS,
    add_index,
    build_index,
    cp_cluster,
    drop_index,
    pages,
    rows,
    ticket,
    tickets,
)
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.old_members import run_old_version
from tests.sim.support.restarts import restart

TICKETS = tickets(60)
ODD_ONES = {
    b"t/{odd}/invalid": b"{",
    b"t/{odd}/text": ticket("high"),
    b"t/{odd}/null": ticket(None),
    b"t/{odd}/status": ticket(1000, status=7),
}


@pytest.fixture(scope="module", params=[1, 5], ids=["local", "local-and-remote"])
def shared(request):
    with cp_cluster(request.param) as cluster:
        client = cluster.client("n1")
        client.put_many({**dict([*TICKETS.items()][:30]), **ODD_ONES, b"other": ticket(1)})
        for definition in (BY_RANK, BY_STATUS):
            build_index(cluster, definition)
        client.put_many(dict([*TICKETS.items()][30:]))
        yield cluster


@pytest.fixture
def client(shared):
    return shared.client("n1")


@pytest.fixture
def cluster():
    with cp_cluster(3) as cluster:
        build_index(cluster)
        yield cluster


@pytest.mark.parametrize("limit", [1, 7, 50, 1000])
@pytest.mark.parametrize("reverse", [False, True])
def test_pages_merge_all_groups_in_order(client, limit, reverse):
    expected = [*TICKETS.items()][5:55][:: -1 if reverse else 1]
    found = pages(client, start="5", end="55.0", limit=limit, reverse=reverse)
    assert [row for page in found for row in zip(page.keys, page.values, strict=True)] == expected
    assert all(len(page.keys) == limit for page in found[:-1])


def test_query_names_a_tag_and_the_first_fields(client):
    assert rows(client, BY_STATUS, "t/{2}", equal=['"open"'], start="10") == [*TICKETS.items()][12::5]
    assert rows(client, BY_STATUS, "t/{2}", equal=['"open"', "12"]) == [[*TICKETS.items()][12]]
    assert rows(client, BY_STATUS, "t/{2}", equal=['"ope"']) == []


def test_query_without_a_tag_is_ordered_by_tag(client):
    assert rows(client, BY_STATUS)[: len(TICKETS)] == [row for tag in range(5) for row in [*TICKETS.items()][tag::5]]


def test_misfits_and_null_sort_first_and_are_in_no_range(client):
    odd_keys = [*ODD_ONES]
    assert [key for key, _ in rows(client)] == [*odd_keys[:3], *TICKETS, odd_keys[3]]
    assert rows(client, end="1") == [*TICKETS.items()][:1]
    assert [key for key, _ in rows(client, equal=["null"])] == [b"t/{odd}/null"]
    assert [key for key, _ in rows(client, misfits=True)] == odd_keys[:2]
    assert {key for key, _ in rows(client, BY_STATUS, misfits=True)} == {*odd_keys} - {b"t/{odd}/null"}


def test_reply_has_revisions_and_the_cluster_time(shared, client):
    page = client.index_page(BY_RANK.id, "t/{", start="0", limit=3)
    assert page.revs == [client.get(key).rev for key in page.keys]
    wall_ms = shared.world.processes["n1"].clock.wall_ms()
    assert [page.time_ms, client.hello()["time_ms"]] == pytest.approx([wall_ms] * 2, abs=200)


def test_stale_query_returns_the_same_records(shared, client):
    shared.sleep(1)
    assert rows(client, stale=True) == rows(client)


@pytest.mark.parametrize("reverse", [False, True])
def test_groups_that_stop_early_omit_nothing(client, monkeypatch, reverse):
    everything, misfits = rows(client, reverse=reverse), rows(client, BY_STATUS, misfits=True, reverse=reverse)
    whole_chunks = empty_ranges.iterate_with_tombstones

    def single_entries(*arguments, **named):
        for keys, entries in whole_chunks(*arguments, **named):
            yield from (([key], [entry]) for key, entry in zip(keys, entries, strict=True))

    monkeypatch.setattr(empty_ranges, "iterate_with_tombstones", single_entries)
    monkeypatch.setattr(index_queries, "_EXAMINED_ENTRIES", 1)
    monkeypatch.setattr(index_queries, "_MIN_GROUP_ENTRIES", 5)
    assert rows(client, reverse=reverse) == everything
    assert rows(client, BY_STATUS, misfits=True, reverse=reverse) == misfits
    parts = [page.counted for page in pages(client, count=True, reverse=reverse)]
    assert (sum(parts), len(parts) > 2) == (len(everything), True)


def test_pages_end_at_their_byte_limit(client, monkeypatch):
    everything = rows(client)
    monkeypatch.setattr(index_queries, "PAGE_BYTES", 300)
    assert rows(client) == everything
    assert max(len(page.keys) for page in pages(client)) <= 6


def test_count_follows_the_same_conditions(client):
    assert [page.counted for page in pages(client, count=True, start="5", end="55")] == [50]
    assert [page.counted for page in pages(client, BY_STATUS, "t/{2}", count=True, equal=['"open"'])] == [12]
    assert [page.counted for page in pages(client, count=True, misfits=True)] == [2]


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(("start", "end"), [(5, 21), (0, 30), (10, 15), (6, 7), (19, 20), (30, 40), (0, 2)])
def test_cursor_continues_within_bounds_that_have_moved(client, reverse, start, end):
    first = client.index_page(BY_RANK.id, "t/{", start="5", end="20", reverse=reverse, limit=2)
    bounds = {"start": str(start), "end": str(end), "reverse": reverse}
    second = client.index_page(BY_RANK.id, "t/{", cursor=first.cursor, **bounds)
    ranks = range(min(end, 18) - 1, start - 1, -1) if reverse else range(max(start, 7), end)
    assert second.keys == [[*TICKETS][rank] for rank in ranks]


def test_cursor_suits_every_member_during_and_after_an_upgrade(monkeypatch):
    def second_page(cursor, end):
        return client.index_page(BY_RANK.id, "t/{", start="5", end=end, limit=2, cursor=cursor).keys

    old = run_old_version(monkeypatch, "n2", features=tuple(each for each in FEATURES if each != MOVING_BOUNDS))
    with cp_cluster(2) as cluster:
        client = cluster.client("n1")
        client.put_many(TICKETS)
        build_index(cluster)
        cursor = client.index_page(BY_RANK.id, "t/{", start="5", end="20", limit=2).cursor
        # Version 0.12.0 issues this cursor, and accepts no other one.
        assert cursor.hex() == "538ffbb65ae15b3703048001360000317d2f37343836"
        old.clear()
        restart(cluster.world, "n2")
        cluster.sleep(5)
        assert second_page(cursor, "20") == [*TICKETS][7:9]
        cursor = client.index_page(BY_RANK.id, "t/{", start="5", end="20", limit=2).cursor
        assert second_page(cursor, "21") == [*TICKETS][7:9]


@pytest.mark.parametrize(
    "other", [{"start": None, "equal": ["5"]}, {"reverse": True}, {"count": True}, {"misfits": True}], ids=str
)
def test_cursor_of_another_query_is_refused(client, other):
    cursor = client.index_page(BY_RANK.id, "t/{", start="5", limit=2).cursor
    with pytest.raises(BadRequest, match="cursor belongs to another query"):
        client.index_page(BY_RANK.id, "t/{", cursor=cursor, **{"start": "5", **other})


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"index": 7}, "index must be a map"),
        ({"index": {"id": BY_RANK.id, "where": 1}}, "no other fields than id, equal"),
        ({"index": {}}, "id must be text"),
        ({"index": {"id": "rank"}}, "16 hexadecimal digits"),
        ({"index": {"id": BY_RANK.id, "equal": b"1"}}, "equal must be an array"),
        ({"index": {"id": BY_RANK.id, "equal": [1]}}, "bytes that contain JSON"),
        ({"index": {"id": BY_RANK.id, "equal": [b'"a"']}}, "the field rank has the kind number"),
        ({"index": {"id": BY_RANK.id, "equal": [b"1"], "end": b"2"}}, "more values and bounds than the index has"),
        ({"index": {"id": BY_RANK.id, "start": b"null"}}, "cannot be null"),
        ({"index": {"id": BY_RANK.id}, "start": b"t"}, "put start and end into the map"),
        ({"index": {"id": BY_RANK.id}, "prefix": b"t/{1}"}, "needs the prefix t/{"),
        ({"index": {"id": BY_RANK.id}, "cursor": b""}, "another query"),
        ({"collection_keys": True}, "belongs to the query of an index"),
        ({"index": {"id": BY_STATUS.id, "equal": [b'"open"']}}, "needs the prefix t/{TAG}"),
        ({"index": {"id": BY_STATUS.id}, "prefix": b"t/{1}/"}, "needs the prefix t/{TAG}"),
        ({"index": {"id": BY_STATUS.id, "end": b'"%b"' % (b"x" * 257)}, "prefix": b"t/{1}"}, "shorten the bound"),
    ],
)
@pytest.mark.parametrize("shared", [1], indirect=True)
def test_invalid_query_is_refused(shared, fields, message):
    code, text = refusal(ask(shared.world, "n1", "scan", **{"prefix": b"t/{", **fields}))
    assert (code, message in text) == ("bad_request", True), text


def test_missing_or_incomplete_index_is_an_error(cluster, monkeypatch):
    def cause():
        with pytest.raises(IndexNotReady) as raised:
            rows(client, BY_STATUS)
        return raised.value.details["cause"]

    client = cluster.client("n1")
    client.put_many(TICKETS)
    assert cause() == "missing"
    with monkeypatch.context() as patch:
        patch.setattr(IndexBuilder, "_backfill", lambda *arguments: None)
        add_index(client, BY_STATUS)
        cluster.sleep(2)
        assert cause() == "building"
    cluster.sleep(3)
    assert len(rows(client, BY_STATUS)) == len(TICKETS)
    drop_index(client, BY_STATUS)
    assert cause() == "missing"


def test_large_values_fill_several_pages(cluster):
    client, large = cluster.client(), tickets(8, body="x" * 400_000)
    client.admin("keyspace", {"name": "default", "value_bytes": 1 << 20})
    cluster.sleep(1)
    client.put_many(large)
    assert [len(page.keys) for page in pages(client)] == [3, 3, 2]
    assert rows(client) == [*large.items()]


def test_head_of_a_queue_skips_the_deleted_entries_once(cluster, monkeypatch):
    def first_key(**bounds):
        return [*client.index_page(BY_RANK.id, "t/{", limit=1, **bounds).keys, None][0]

    client, starts, whole_chunks = cluster.client("n1"), [], empty_ranges.iterate_with_tombstones
    client.put_many(TICKETS)
    client.delete_many([*TICKETS][:50])
    assert [first_key(start="0"), first_key(equal=["null"])] == [[*TICKETS][50], None]
    monkeypatch.setattr(
        empty_ranges,
        "iterate_with_tombstones",
        lambda *arguments, **named: starts.append(arguments[1]) or whole_chunks(*arguments, **named),
    )
    assert first_key(start="0") == [*TICKETS][50]
    assert sum(start.endswith(key[3:]) for start in starts for key in [*TICKETS][50:]) >= 1
    client.put_many({b"t/{0}/early": ticket(3), b"t/{0}/failed": ticket(None)})
    assert [first_key(start="0"), first_key(equal=["null"])] == [b"t/{0}/early", b"t/{0}/failed"]


def test_keys_with_any_bytes_or_without_a_tag_are_found(cluster):
    client, keys = cluster.client(), [b"t/{", b"t/{unclosed", b"t/{}", b"t/{\0}", b"t/{\xff\xff}" + b"\xff" * 1000]
    client.put_many(dict.fromkeys(keys, ticket(1)))
    build_index(cluster, BY_STATUS)
    assert [key for key, _ in rows(client, BY_STATUS, limit=1)] == keys
    assert rows(client, BY_STATUS, b"t/{\xff\xff}", equal=['"open"', "1"]) == [(keys[-1], ticket(1))]


def test_index_of_a_collection_omits_foreign_keys(cluster):
    client, definition = cluster.client(), Definition("t/{", [Field.plain("number:rank")], hash_tag=True)
    collection = client.collection("t/", dict, hash_tag=True)
    client.put("t/{a}/before", ticket(1))
    collection.put(("a", 1), {"rank": 1})
    build_index(cluster, definition)
    client.put_many({"t/{a}/after": ticket(1), "t/{a}/last": ticket(1)})
    collection.put(("a", 2), {"rank": 1})
    assert [page.counted for page in pages(client, definition, count=True)] == [2]


def test_deleted_records_are_read_in_slices(cluster, monkeypatch):
    def counting(engine, keys):
        counts.append(len(keys))
        return multi_get(engine, keys)

    client, records, counts = cluster.client(), tickets(300, tags=1), []
    engine_class = type(cluster.world.processes["n1"].node.engine)
    multi_get = engine_class.multi_get
    client.put_many(records)
    monkeypatch.setattr(engine_class, "multi_get", counting)
    client.delete_many(records)
    assert rows(client) == []
    assert max(counts) <= 64 < len(records) <= sum(counts)
