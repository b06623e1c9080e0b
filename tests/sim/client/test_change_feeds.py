"""Change feeds through both clients, collections, the command line and the guide's program."""

import asyncio
import json
import sqlite3
from contextlib import closing
from itertools import islice
from random import Random
from runpy import run_path

import pytest

from kvbus import BadRequest, ChangeBatch, Client, HistoryLost, InvalidValue, ItemChange, Unsupported
from kvbus.cli.status.command import _draw_keyspaces, status_report
from kvbus.client.api.feed import ChangeFeed
from kvbus.client.machine.watches import Watches
from kvbus.node.watch import feed, handler
from kvbus.runtime.metrics import _keyspace_metrics
from tests.feed_guide import ADD_KEYSPACE, PROGRAM
from tests.sim.support.feeds import HISTORY_MS, Consumer, cluster_with_history, history_keys, set_history
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.surveys import survey_of
from tests.unit.cli.simulated_commands import connect_commands, kvbus

FED = {"mode": "cp", "placement": "tags", "history_ms": HISTORY_MS}
pytestmark = pytest.mark.kvbus(mode="sim", keyspaces={"default": FED, "other": FED, "ap": {}, "cp": {"mode": "cp"}})


@pytest.fixture
def single():
    with cluster_with_history(1) as cluster:
        yield cluster


def next_changes(batches):
    return next(batch for batch in islice(batches, 20) if batch.changes)


def time_ms(cluster):
    return cluster.world.processes["n1"].clock.wall_ms()


def test_feed_starts_at_the_present_and_resumes_after_its_cursor(kvbus_cluster):
    client = kvbus_cluster.client()
    client.put("user/before", "0")
    with client.changes("user/") as batches:
        first = next(batches)
        assert (type(first), first.changes, len(first.cursor)) == (ChangeBatch, [], 85)
        client.put("user/1", "elsewhere", keyspace="other")
        client.put("order/1", "another prefix")
        rev, written_at = client.put("user/1", "a").rev, kvbus_cluster.now()
        changes, cursor = next_changes(batches)
        assert kvbus_cluster.now() - written_at < 0.2
    assert [(each.key, each.value, each.rev) for each in changes] == [(b"user/1", b"a", rev)]
    client.delete("user/1")
    assert [(each.key, each.value) for each in next_changes(client.changes("user/", cursor)).changes] == [
        (b"user/1", None)
    ]


@pytest.mark.asyncio
async def test_asyncio_collection_follows_one_hash_tag(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        numbers = client.collection("n/", int, hash_tag=True)
        async with numbers.changes(("acme",)) as batches:
            await numbers.put(("other", 1), 1)
            await numbers.put(("acme", 1), 2)
            cursor = (await anext(batches)).cursor
        await numbers.delete(("acme", 1))
        received = []
        async with asyncio.timeout(10):
            async for batch in numbers.changes(("acme",), cursor):
                if len(received := received + batch.changes) == 2:
                    break
    assert (received, len(cursor)) == ([ItemChange(("acme", 1), 2), ItemChange(("acme", 1), None)], 29)


def test_feed_of_a_collection_with_a_hash_tag_omits_a_nested_one_and_takes_an_earlier_cursor(single):
    client = single.client()
    orders, lines = (client.collection(prefix, int, hash_tag=True) for prefix in ("order/", "order/lines/"))
    cursors = next(orders.changes()).cursor, next(client.changes("order/")).cursor
    lines.put(("acme", 1, 1), 1)
    orders.put(("acme", 1), 2)
    for cursor in cursors:
        assert next_changes(orders.changes(after=cursor)).changes == [ItemChange(("acme", 1), 2)]


def test_cursor_names_the_prefix_that_the_caller_has_given(single):
    """A client of 0.12.0 follows a collection without the brace, and shares its cursors during a deployment."""
    client = single.client()
    cursor = next(client.collection("order/", int, hash_tag=True).changes()).cursor
    client.put("order/{acme}", "1")
    assert [change.key for change in next_changes(client.changes("order/", cursor)).changes] == [b"order/{acme}"]
    with pytest.raises(BadRequest, match="another prefix"):
        client.changes("order/{", cursor)


@pytest.mark.asyncio
async def test_watch_of_a_collection_with_a_hash_tag_omits_a_nested_one(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        orders, lines = (client.collection(prefix, int, hash_tag=True) for prefix in ("order/", "order/lines/"))
        await lines.put(("acme", 1, 1), 1)
        await orders.put(("acme", 1), 2)
        async with orders.watch() as changes:
            assert [await anext(changes), await anext(changes)] == [(("acme", 1), 2), (None, None)]


def test_invalid_value_stops_a_collections_feed_unless_it_is_skipped(single):
    client = single.client()
    numbers = client.collection("n/{a}/", int)
    cursor = next(batches := numbers.changes()).cursor
    client.txn(put={"n/{a}/bad": "text", "n/{a}/good": "1"})
    with pytest.raises(InvalidValue):
        next_changes(batches)
    with pytest.raises(InvalidValue):
        next(batches)
    assert next_changes(numbers.changes(after=cursor, on_invalid="skip")).changes == [ItemChange("good", 1)]


def test_skipped_values_do_not_look_like_the_end_of_a_backlog(single):
    client = single.client()
    numbers = client.collection("{a}", int)
    cursor = next(numbers.changes()).cursor
    for part in range(4):
        client.put_many({f"{{a}}{part}-{number}": bytes(10_000) for number in range(60)})
    numbers.put("good", 1)
    (change,) = next(numbers.changes(after=cursor, on_invalid="skip")).changes
    assert (change, change.rev) == (("good", 1), client.get("{a}good").rev)
    assert change.time_ms == pytest.approx(time_ms(single), abs=1000)


def test_wrong_cursors_and_keyspaces_get_clear_errors(kvbus_cluster, single):
    client = kvbus_cluster.client()
    cursor = next(client.changes("a")).cursor
    for malformed in (b"", b"junk", cursor[:-8], cursor[:30] + bytes([cursor[30] ^ 1]) + cursor[31:]):
        with pytest.raises(BadRequest, match="the cursor is malformed"):
            client.changes("a", malformed)
    with pytest.raises(TypeError, match="bytes of a batch's cursor"):
        client.changes("a", cursor.hex())
    with pytest.raises(BadRequest, match="another prefix"):
        client.changes("b", cursor)
    with pytest.raises(HistoryLost, match="belongs to another keyspace"):
        client.changes("a", cursor, keyspace="other")
    with pytest.raises(Unsupported, match="only a CP keyspace has a change feed"):
        client.changes(keyspace="ap")
    with pytest.raises(Unsupported, match="kvbus keyspace set cp --history-ms"):
        client.changes(keyspace="cp")
    with pytest.raises(BadRequest, match="60000 or more"):
        client.admin("keyspace", {"name": "cp", "history_ms": 59_999})


def test_cursor_of_a_busier_cluster_is_lost_at_once(single):
    for _ in range(20):
        single.client().put("{a}", "1")
    consumer = Consumer(single, "{a}")
    with cluster_with_history(1, history_ms=0) as consumer.cluster:
        set_history(consumer.cluster, HISTORY_MS)
        assert consumer.loss() == "replaced"


@pytest.mark.parametrize("placement", ["keys", "tags"])
def test_topology_from_a_node_that_lacks_the_keyspace_does_not_lose_the_cursor(placement, monkeypatch):
    def on_description(watches, kind, outcome, original=Watches._on_description):
        if kind == "topology" and not outdated:
            outdated.append(outcome := {**outcome, "raft_groups": {}, "placements": {}})
        original(watches, kind, outcome)

    with cluster_with_history(1, placement=placement) as cluster:
        consumer, outdated = Consumer(cluster, "{a}"), []
        cluster.client().put("{a}", "1")
        monkeypatch.setattr(Watches, "_on_description", on_description)
        assert (consumer.read(), len(outdated)) == ([(b"{a}", b"1")], 1)


def test_cursor_for_other_raft_groups_is_replaced(single):
    consumer = Consumer(single, "{a}")
    with cluster_with_history(1, placement="keys") as consumer.cluster:
        assert consumer.loss() == "replaced"


@pytest.mark.parametrize(
    "fields",
    [
        {"after": b"x"},
        {"after": [[0]], "origin": [1, 0]},
        {"after": [[0, -1]], "origin": [1, 0]},
        {"after": [[0, 1]]},
        {"after": [], "origin": "x"},
        {"origin": [1, 0]},
        {"after": [], "position": b"x"},
    ],
)
def test_malformed_request_is_refused(single, fields):
    assert refusal(ask(single.world, "n1", "watch", placement="tags", **fields))[0] == "bad_request"


def test_node_that_is_behind_the_cursor_answers_stale_epoch(single):
    Consumer(single)
    space, rev_base = ask(single.world, "n1", "watch", placement="tags", after=[], wait_ms=0)["origin"]
    reply = ask(single.world, "n1", "watch", placement="tags", after=[], origin=[space, rev_base + 1])
    assert refusal(reply)[0] == "stale_epoch"


def test_history_that_ends_loses_its_cursors_and_its_records(single):
    consumer, client = Consumer(single), single.client()
    client.put("key", "1")
    set_history(single, 0)
    assert consumer.loss() == "restarted"
    single.sleep(3)
    assert history_keys(single.world, "n1") == []
    set_history(single, HISTORY_MS)
    assert consumer.loss() == "restarted"


def test_empty_batches_keep_a_quiet_feeds_cursor_young(single):
    quiet, client = Consumer(single, "quiet/"), single.client()
    stopped = Consumer(single)
    for _ in range(3):
        client.put("busy", "1")
        single.sleep(HISTORY_MS / 2000)
        assert quiet.read() == []
    assert stopped.loss() == "too_old"


def test_feed_works_through_a_relay_and_pauses_while_nobody_reads(kvbus_cluster):
    kvbus_cluster.add()
    client = kvbus_cluster.client("n1")
    batches, keys = client.changes(), [b"%d" % number for number in range(60)]
    for key in keys:
        client.put(key, "1")
    assert ChangeFeed.max_unread <= len(batches.state.changes) < ChangeFeed.max_unread + len(kvbus_cluster.names)
    assert sorted(each.key for batch in islice(batches, 30) for each in batch.changes) == sorted(keys)


@pytest.mark.parametrize(("busy", "quiet"), [(b"{0}", b"{2}"), (b"{2}", b"{0}")])
def test_busy_group_does_not_starve_another(single, busy, quiet):
    consumer, client, pages = Consumer(single), single.client(), 30
    assert (
        len({single.world.topology.raft_group_of[single.world.partition_of("default", key)] for key in (busy, quiet)})
        == 2
    )
    client.admin("keyspace", {"name": "default", "value_bytes": 1 << 20})
    for _ in range(pages):
        client.put(busy, bytes(600_000))
    client.put(quiet, bytes(600_000))
    order = [change.key for batch in consumer.batches() for change in batch]
    assert order.index(quiet) < pages // 2 < pages == order.count(busy)


def test_largest_value_does_not_wait_for_an_empty_page(single):
    client, values = single.client(), {f"{{{number}}}": b"" for number in range(40)}
    client.admin("keyspace", {"name": "default", "value_bytes": 1 << 20})
    for _ in range(4):
        cursor = Consumer(single).cursor
        client.put_many(values)
        client.put("large", bytes(1 << 20))
        with client.changes(after=cursor) as batches:
            assert b"large" in [change.key for change in next(batches).changes]


def test_batch_is_empty_only_after_the_backlog_of_every_node(kvbus_cluster):
    client, consumer = kvbus_cluster.client(), Consumer(kvbus_cluster, "user/")
    for part in range(4):
        client.put_many({f"{{a}}{part}/{number}": bytes(10_000) for number in range(60)})
    client.put("user/{a}", "1")
    with client.changes("user/", consumer.cursor) as batches:
        assert [[change.key for change in batch.changes] for batch in islice(batches, 2)] == [[b"user/{a}"], []]


def test_feed_of_a_quiet_prefix_catches_up_while_other_keys_fill_every_page(single, monkeypatch):
    monkeypatch.setattr(feed, "_STEP_BYTES", 64 << 10)
    client = single.client()
    with client.changes("quiet/") as batches:
        next(batches)
        for _ in range(28):
            client.put_many({"{busy}1": bytes(10_000), "{busy}2": bytes(10_000)})
            single.sleep(0.25)
        ended_at = single.now()
        assert [batch.changes for batch in islice(batches, 2)] == [[], []]
        assert single.now() - ended_at < 0.1


def test_results_of_transactions_are_omitted_unless_the_prefix_asks_for_them(single):
    everything, internal = Consumer(single), Consumer(single, "\0")
    single.client().transact(lambda t: t.put("{a}", "1") or 1, id="request", result_type=int)
    assert (everything.read(), internal.read()) == ([(b"{a}", b"1")], [(b"\0kvbus-result/{a}/request", b"1")])


def test_change_has_its_time_outside_the_tuple(single):
    client = single.client()
    with client.changes() as batches:
        single.sleep(5)
        client.put("key", "1")
        (change,) = next_changes(batches).changes
    assert change.time_ms == pytest.approx(time_ms(single), abs=100)
    assert change == (b"key", [b"1"], change.ctx, change.rev)


def woken_feeds(cluster, count):
    """Return the replies to ``count`` waiting requests after one put of 300 kB."""
    client, replies = cluster.client(), []
    client.admin("keyspace", {"name": "default", "value_bytes": 1 << 20})
    Consumer(cluster)
    reader = cluster.world.open_plain_client("n1")
    cluster.sleep(1)
    for _ in range(count):
        reader.ask({"op": "watch", "placement": "tags", "after": [], "deadline_ms": 5000}, replies.append, patience=5)
    cluster.sleep(1)
    client.put("key", bytes(300_000))
    cluster.sleep(2)
    return replies


def test_feeds_share_a_budget_in_each_step_and_all_get_their_turn(single, monkeypatch):
    def step(watches, tick, is_stopping, out, original=handler.WatchHandler.step):
        original(watches, tick, is_stopping, out)
        step_bytes.append(sum(len(value) for call in out.replies for value in (call.fields or {}).get("values", ())))

    step_bytes = []
    monkeypatch.setattr(handler.WatchHandler, "step", step)
    assert [reply["keys"] for reply in woken_feeds(single, 40)] == [[b"key"]] * 40
    assert feed._STEP_BYTES <= max(step_bytes) < feed._STEP_BYTES + 300_000


def test_feed_whose_turn_comes_too_late_is_refused(single, monkeypatch):
    monkeypatch.setattr(handler, "_OVERDUE_SECONDS", -10)
    assert {reply["ok"] or refusal(reply)[0] for reply in woken_feeds(single, 2)} == {True, "overloaded"}


def test_size_stops_growing_after_the_retention(single):
    client, process, sizes = single.client(), single.world.processes["n1"], []
    for second in range(4 * HISTORY_MS // 1000):
        client.put_many(
            {f"{{{number % 2}}}{number}": Random(second * 10 + number).randbytes(2000) for number in range(10)}
        )
        single.sleep(1)
        sizes.append((process.node.modes["cp"].history_sizes()["default"], process.disk.used_bytes()))
    full, later = sizes[59][0].size_bytes, sizes[62:]
    assert full == pytest.approx(60 * 10 * 2000, rel=0.05)
    assert all(size.size_bytes == pytest.approx(full, rel=0.05) and 58 <= size.age_seconds <= 62 for size, _ in later)
    assert max(used for _, used in sizes[180:]) <= 1.1 * max(used for _, used in sizes[:180])


def test_status_and_metrics_show_the_size_and_the_age(single, capsys):
    Consumer(single)
    single.client().put_many({f"{number}": bytes(1000) for number in range(100)})
    single.sleep(20)
    survey, families = survey_of(single.world), _keyspace_metrics(single.world.processes["n1"].node)
    reported = status_report(survey)["keyspaces"]["default"]
    metrics = {each.name: sample.value for each in families for sample in each.samples}
    size, age = pytest.approx(100 * 1000, rel=0.05), pytest.approx(21, abs=2)
    assert (reported["history_bytes"], reported["history_age_s"], reported["history_ms"]) == (size, age, HISTORY_MS)
    assert (metrics["kvbus_keyspace_history_bytes"], metrics["kvbus_keyspace_history_age_seconds"]) == (size, age)
    _draw_keyspaces(survey)
    assert "the history of default has 10" in capsys.readouterr().out


def test_command_prints_one_line_per_batch(single, monkeypatch):
    connect_commands(single, monkeypatch)
    monkeypatch.setattr(
        Client, "changes", lambda *given, real=Client.changes, **named: islice(real(*given, **named), 1)
    )
    first = json.loads(kvbus("changes", "k"))
    revs = [single.client().put("key", "value").rev, single.client().delete("key").rev]
    single.sleep(1)
    rows = json.loads(kvbus("changes", "k", "--after", first["cursor"]))["changes"]
    assert [row.pop("time_ms") for row in rows] == [pytest.approx(time_ms(single) - 1000, abs=900)] * 2
    assert (first["changes"], rows) == (
        [],
        [{"key": "key", "value": "value", "rev": revs[0]}, {"key": "key", "value": None, "rev": revs[1]}],
    )
    assert "malformed" in kvbus("changes", "--after", "?", code=2)
    assert "another prefix" in kvbus("changes", "--after", first["cursor"], code=1)


class Crashing(sqlite3.Connection):
    """A database whose program crashes instead of committing, once ``commits`` transactions have been committed."""

    commits = 0

    def __exit__(self, kind, error, traceback):
        if kind is None and not self.commits:
            self.rollback()
            raise KeyboardInterrupt
        self.commits -= 1
        return super().__exit__(kind, error, traceback)


def test_program_of_the_guide_keeps_the_table_in_step_through_crashes_and_a_lost_history(
    kvbus_cluster, monkeypatch, tmp_path
):
    connect_commands(kvbus_cluster, monkeypatch)
    kvbus(*ADD_KEYSPACE.split())
    (tmp_path / "guide.py").write_text(PROGRAM, encoding="utf-8")
    guide = run_path(tmp_path / "guide.py")
    users, rng = kvbus_cluster.client(keyspace="people").collection("user/", guide["User"]), Random(1)
    with closing(sqlite3.connect(":memory:", factory=Crashing)) as db:
        for turn, db.commits in enumerate([0, 1, 2, 1, 8, 0, 8]):
            for _ in range(10):
                key = f"{rng.randrange(30)}"
                users.delete(key) if rng.random() < 0.3 else users.put(key, guide["User"](f"turn {turn}"))
            if turn == 5:
                set_history(kvbus_cluster, 0, "people")
                set_history(kvbus_cluster, HISTORY_MS, "people")
            with pytest.raises(KeyboardInterrupt):
                guide["keep_in_step"](users, db)
            if turn in (4, 6):
                assert dict(db.execute("SELECT * FROM users")) == {key: user.name for key, user in users.items()} != {}
        # In another cluster, the cursor is ahead of the keyspace's revisions.
        kvbus_cluster.client().admin("keyspace", {"name": "people", "rev_base": 10**15})
        kvbus_cluster.sleep(2)
        db.execute("UPDATE progress SET cursor = ?", (Consumer(kvbus_cluster, "user/", "people").cursor,))
        with cluster_with_history(1, history_ms=0) as other:
            other.client().admin("keyspace", {"name": "people", "mode": "cp", "history_ms": HISTORY_MS})
            db.commits = 5
            with pytest.raises(KeyboardInterrupt):
                guide["keep_in_step"](other.client(keyspace="people").collection("user/", guide["User"]), db)
        assert db.execute("SELECT * FROM users").fetchall() == []
