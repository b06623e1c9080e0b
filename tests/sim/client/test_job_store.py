"""The APScheduler job store behaves like APScheduler's memory store."""

import contextlib
from datetime import UTC, datetime, timedelta, timezone
from random import Random
from zoneinfo import ZoneInfo

import pytest
from apscheduler.job import Job
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.date import DateTrigger

from kvbus import ClientError, RequestTimeout, TooLarge
from kvbus.contrib.apscheduler import KvbusJobStore
from kvbus.errors import ConfigError

KEYSPACES = {"one": {"mode": "cp", "placement": "one"}, "tags": {"mode": "cp", "placement": "tags"}, "keys": "cp"}
pytestmark = [pytest.mark.tier("nightly"), pytest.mark.kvbus(mode="sim", nodes=1, keyspaces=KEYSPACES)]

NOW = datetime(2030, 1, 1, tzinfo=UTC)
TIMES = [
    None,
    datetime(1960, 1, 1, tzinfo=UTC),
    NOW,
    NOW.astimezone(timezone(timedelta(hours=-5))),
    *(NOW + timedelta(microseconds=step) for step in (-1, 1, 10**6, 10**14)),
]
IDS = ["a", "a/b", "a b", "b", "{tag}", "é", "\U0001f600"]
SCHEDULER = BackgroundScheduler(timezone=UTC)


def job(job_id, run_time, argument=""):
    defaults = {"executor": "default", "misfire_grace_time": 1, "coalesce": True, "max_instances": 1, "kwargs": {}}
    trigger = DateTrigger(NOW)
    return Job(SCHEDULER, job_id, func=repr, trigger=trigger, args=[argument], next_run_time=run_time, **defaults)


@contextlib.contextmanager
def started(cluster, keyspace):
    store = KvbusJobStore(cluster.url(keyspace=keyspace))
    with store._client:
        store.start(SCHEDULER, "default")
        yield store


def result_of(store, method, arguments):
    try:
        result = getattr(store, method)(*arguments)
    except (ConflictingIdError, JobLookupError) as error:
        return type(error)
    if isinstance(result, Job):
        result = [result]
    return [(each.id, each.next_run_time, each.args) for each in result] if isinstance(result, list) else result


@pytest.mark.parametrize(("keyspace", "seed"), [("one", 1), ("tags", 2)])
def test_random_calls_give_the_results_of_the_memory_store(kvbus_cluster, keyspace, seed):
    random, model = Random(seed), MemoryJobStore()
    with started(kvbus_cluster, keyspace) as store:
        for step in range(200):
            job_id, run_time = random.choice(IDS), random.choice(TIMES)
            method, *arguments = random.choice(
                [
                    *[(name, job(job_id, run_time, step)) for name in ("add_job", "update_job")] * 2,
                    ("remove_job", job_id),
                    ("lookup_job", job_id),
                    ("get_due_jobs", run_time or NOW),
                    ("get_next_run_time",),
                    ("remove_all_jobs" if random.random() < 0.2 else "get_all_jobs",),
                ]
            )
            assert result_of(store, method, arguments) == result_of(model, method, arguments), (step, method)
        store.remove_all_jobs()
        assert list(store._client.scan()) == []


@pytest.mark.parametrize("keyspace", ["default", "keys"])
def test_unsuitable_keyspace_is_refused_with_the_remedy(kvbus_cluster, keyspace):
    with pytest.raises(ConfigError, match="--mode cp --placement one"), started(kvbus_cluster, keyspace):
        pass


def test_job_above_the_value_limit_changes_nothing(kvbus_cluster):
    with started(kvbus_cluster, "one") as store:
        store.add_job(job("a", NOW))
        with pytest.raises(TooLarge, match="value_bytes"):
            store.update_job(job("a", TIMES[-1], "x" * 20_000))
        assert [each.args for each in store.get_due_jobs(NOW)] == [[""]]


def test_job_that_cannot_be_restored_is_logged_and_removed(kvbus_cluster, caplog):
    with started(kvbus_cluster, "one") as store:
        store.add_job(job("a", NOW))
        key = "{apscheduler}/job/a"
        store._client.put(key, store._client.get(key).value[:-5])
        assert (store.get_due_jobs(NOW), store.get_next_run_time()) == ([], None)
    assert "'a' cannot be restored" in caplog.text


def test_write_whose_reply_is_lost_succeeds_once(kvbus_cluster, monkeypatch):
    with started(kvbus_cluster, "one") as store:
        transact, replies = store._client.transact, []

        def lose_every_other_reply(*arguments, **options):
            replies.append(transact(*arguments, **options))
            if len(replies) % 2:
                raise RequestTimeout("the reply was lost")

        monkeypatch.setattr(store._client, "transact", lose_every_other_reply)
        store.add_job(job("a", NOW))
        store.remove_job("a")
        assert (len(replies), store.get_all_jobs()) == (4, [])


def test_reads_wait_for_one_deadline_and_never_end_the_scheduler(kvbus_cluster):
    with started(kvbus_cluster, "one") as store:
        kvbus_cluster.stop("n1")
        started_at = kvbus_cluster.now()
        with pytest.raises(ClientError):
            store.get_due_jobs(NOW)
        assert store.get_next_run_time() <= datetime.now(UTC)
        assert kvbus_cluster.now() - started_at < 2.5 * store._client.deadline_ms / 1000


@pytest.mark.parametrize("fold", [0, 1])
def test_jobs_are_due_in_the_hour_that_repeats(kvbus_cluster, fold):
    first = datetime(2037, 10, 25, 2, 10, tzinfo=ZoneInfo("Europe/Berlin"))
    with started(kvbus_cluster, "one") as store:
        store.add_job(job("first", first))
        store.add_job(job("second", first.replace(fold=1)))
        assert [each.id for each in store.get_due_jobs(first.replace(fold=fold))] == ["first", "second"][: fold + 1]
