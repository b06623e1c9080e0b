"""A worker leaves the jobs that do not fit its type to the workers of another version."""

from dataclasses import dataclass

import pytest

from kvbus import InvalidValue
from kvbus.client.jobs import head
from kvbus.client.jobs.records import Record

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp", "placement": "tags"}})
HOUR_MS = 3_600_000


@dataclass
class Reset:
    token: str
    language: str


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client()


@pytest.fixture
def queries(monkeypatch):
    """The queries of all workers. Each takes at least 10 ms, so that a long series of them shows."""

    def slow_page(*arguments, **options):
        made.append(options)
        yield head.Pause(0.01)
        return (yield from index_page(*arguments, **options))

    made, index_page = [], head.index_page
    monkeypatch.setattr(head, "index_page", slow_page)
    return made


def store(client, name, payloads, age_ms):
    """Add jobs that have been due for ``age_ms``, as a restore or a slow commit does."""
    due_ms = client.hello()["time_ms"] - age_ms
    client.put_many({f"job/{{a}}{name}{at:04}": Record(each, due_ms).encode() for at, each in enumerate(payloads)})


def test_old_worker_leaves_a_new_kind_of_job_untouched(client, caplog):
    old, new = client.queue("job/", int), client.queue("job/")
    for value in (1, "new", 2, "newer"):
        new.put(value)
    assert [old.claim().value, old.claim().value, old.claim(wait_ms=20_000)] == [1, 2, None]
    assert [(job.value, job.attempts) for job in iter(new.claim, None)] == [("new", 1), ("newer", 1)]
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_job_is_set_aside_unchanged_after_an_hour_and_no_log_has_its_value(client, caplog):
    queue = client.queue("job/", Reset, max_attempts=1)
    store(client, "reset", [b'{"token":"s3cr3t","added":1.50,"text":"a\\"}"}'], HOUR_MS - 3000)
    assert (queue.claim(wait_ms=2000), queue.stats().due) == (None, 1)
    assert queue.claim(wait_ms=3000) is None
    (failed,) = queue.failed()
    assert (failed.error.startswith("InvalidValue"), "language" in failed.error) == (True, True)
    with pytest.raises(InvalidValue):
        _ = failed.value
    assert (failed.id in caplog.text, "s3cr3t" in caplog.text) == (True, False)
    failed.requeue()
    assert client.queue("job/").claim().value == {"token": "s3cr3t", "added": 1.5, "text": 'a"}'}


def test_only_the_first_claim_waits_for_a_backlog(kvbus_cluster, client, queries, monkeypatch):
    monkeypatch.setattr(head, "_MAX_PAGE_JOBS", 32)
    queue, pages, counts = client.queue("job/", int), 30, []
    store(client, "new", [b'"new"'] * 32 * pages, 60_000)
    for number in range(30):
        queue.put(number)
        queries.clear()
        with queue.claim() as job:
            counts.append(len(queries))
        assert job.value == number
        kvbus_cluster.sleep(0.2)
    assert counts[0] > pages
    assert max(counts[1:]) < pages / 2


def test_jobs_that_appear_among_the_skipped_ones_are_found(client, queries):
    queue = client.queue("job/", int)
    store(client, "first", [b'"new"'] * 300, 60_000)
    store(client, "last", [b'"new"'] * 300, 30_000)
    assert queue.claim() is None
    for number, age_ms in enumerate([45_000, 90_000, 45_000]):
        store(client, "late", [b"%d" % number], age_ms)
        with queue.claim(wait_ms=3000) as job:
            pass
        assert job.value == number
    client.delete_prefix("job/")
    assert queue.claim(wait_ms=3000) is None
    store(client, "late", [b"3"], 90_000)
    queries.clear()
    assert (queue.claim().value, [each["cursor"] for each in queries]) == (3, [None])
