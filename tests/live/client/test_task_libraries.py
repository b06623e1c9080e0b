"""A real Celery worker and a real APScheduler on a cluster whose leader is killed, and caches during an outage."""

import os
import subprocess
import sys
from copy import copy
from datetime import UTC, datetime, timedelta
from statistics import median
from time import monotonic, perf_counter

import celery
import pytest
from apscheduler.schedulers.background import BackgroundScheduler

from kvbus import Unreachable
from kvbus.contrib import cachelib, django
from kvbus.contrib.apscheduler import KvbusJobStore
from kvbus.errors import ConfigError
from tests.live.client import celery_app
from tests.live.local_cluster import local_cluster
from tests.live.polling import wait_for

KEYSPACES = '[keyspaces.default]\nconflicts = "newest"\n[keyspaces.jobs]\nmode = "cp"\nplacement = "one"\n'
RUNS = []


@pytest.fixture(scope="module")
def standing(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("tasks") / "kv", settings=KEYSPACES) as cluster:
        yield cluster


def start_all(cluster):
    for name in cluster.names:
        if not cluster.node(name).is_running():
            cluster.start(name)


@pytest.fixture
def nodes(standing):
    start_all(standing)
    return standing


def url_of(nodes, keyspace="jobs"):
    return f"kvbus://{','.join(address.removeprefix('tcp://') for address in nodes.addresses)}/{keyspace}"


def kill_leader(nodes):
    with nodes.connect("n1") as wire:
        reply = wire.ask(op="put", ks="jobs", key=b"any", value=b"", with_leader=True)
    assert reply["ok"]
    leader = reply.get("leader", "n1")
    nodes.kill(leader if isinstance(leader, str) else nodes.names[leader])


@pytest.fixture(scope="module")
def app(standing, tmp_path_factory):
    folder, url = tmp_path_factory.mktemp("broker"), url_of(standing)
    environment = {**os.environ, "BROKER_FOLDER": str(folder), "RESULT_URL": url}
    with subprocess.Popen([sys.executable, "-P", celery_app.__file__], env=environment, cwd=folder) as worker:
        try:
            with celery_app.application(folder, url) as application:
                yield application
        finally:
            worker.terminate()


def test_celery_loses_no_result_when_the_leader_is_killed(nodes, app):
    square, total = app.tasks["square"], app.tasks["total"]
    assert square.delay(3).get(timeout=60) == 9
    tasks = [square.delay(number) for number in range(20)]
    chord = celery.chord((square.s(number) for number in range(100)), app=app)(total.s())
    group = celery.group((square.s(number) for number in range(40)), app=app).delay()
    wait_for(lambda: chord.parent.completed_count() >= 10, seconds=60)
    kill_leader(nodes)
    assert not chord.ready()
    assert chord.get(timeout=90) == sum(number * number for number in range(100))
    assert group.get(timeout=60) == [number * number for number in range(40)]
    assert [task.get(timeout=60) for task in tasks] == [number * number for number in range(20)]


def test_celery_task_fails_if_its_result_is_too_large(app):
    error = app.tasks["large"].delay(False).get(timeout=60, propagate=False)
    assert (type(error).__name__, "value_bytes" in str(error)) == ("EncodeError", True)


def test_celery_stores_an_exception_above_the_value_limit(app):
    assert str(app.tasks["large"].delay(True).get(timeout=60, propagate=False)) == "x" * 20_000


def test_celery_results_expire(nodes, tmp_path):
    app = celery_app.application(tmp_path, url_of(nodes))
    app.conf.result_expires = timedelta(seconds=2)
    backend = copy(app.backend)
    backend.mark_as_done("brief", 7)
    assert (backend.as_uri(), app.AsyncResult("brief").result) == (url_of(nodes), 7)
    wait_for(lambda: backend.get_task_meta("brief", cache=False)["status"] == "PENDING", seconds=20)


def test_celery_refuses_an_ap_keyspace(nodes, tmp_path):
    with pytest.raises(ConfigError, match="--mode cp"):
        celery_app.application(tmp_path, url_of(nodes, "default")).AsyncResult("any").ready()


def record_run():
    RUNS.append(monotonic())


def scheduler_on(nodes, prefix):
    return BackgroundScheduler(jobstores={"default": KvbusJobStore(url_of(nodes), prefix)}, timezone=UTC)


def test_scheduler_keeps_its_jobs_across_a_restart_and_a_failover(nodes):
    scheduler = scheduler_on(nodes, "restarted/")
    scheduler.start()
    scheduler.add_job(record_run, "interval", seconds=0.1, id="often", misfire_grace_time=None)
    scheduler.add_job(record_run, "cron", year=2100, id="later")
    wait_for(lambda: RUNS, seconds=30)
    scheduler.shutdown()
    RUNS.clear()
    scheduler = scheduler_on(nodes, "restarted/")
    scheduler.start()
    try:
        wait_for(lambda: RUNS, seconds=30)
        kill_leader(nodes)
        count = len(RUNS)
        wait_for(lambda: len(RUNS) > count + 10, seconds=60)
        assert [job.id for job in scheduler.get_jobs()] == ["often", "later"]
    finally:
        scheduler.shutdown()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_one_due_job_is_found_among_ten_thousand(nodes):
    store, now = KvbusJobStore(url_of(nodes), "many/"), datetime.now(UTC)
    scheduler = BackgroundScheduler(jobstores={"default": store}, timezone=UTC)
    scheduler.start(paused=True)
    for number in range(10_000):
        scheduler.add_job("builtins:print", "date", run_date=now + timedelta(hours=number), id=str(number))
    seconds = []
    for _ in range(50):
        started_at = perf_counter()
        assert [job.id for job in store.get_due_jobs(now)] == ["0"]
        seconds.append(perf_counter() - started_at)
    started_at = perf_counter()
    assert len(store.get_all_jobs()) == 10_000
    all_seconds = perf_counter() - started_at
    # A paused scheduler processes its due jobs once more while it shuts down.
    scheduler.remove_job("0")
    scheduler.shutdown()
    print(f"one due job: {median(seconds) * 1000:.1f} ms; all jobs: {all_seconds * 1000:.0f} ms")
    assert median(seconds) < all_seconds / 10


def test_caches_miss_quickly_during_an_outage_and_work_afterwards(nodes, caplog):
    url, options = url_of(nodes, "default"), {"ignore_outages": True, "deadline_ms": 1000}
    flask, strict = cachelib.KvbusCache(url, **options), django.KvbusCache(url, {"OPTIONS": {"deadline_ms": 100}})

    def cache():
        """Return a new backend, as Django does for each thread."""
        return django.KvbusCache(url, {"OPTIONS": options})

    cache().set("kept", 1)
    for name in nodes.names:
        nodes.kill(name)
    with pytest.raises(Unreachable):
        strict.get("kept")
    started_at = monotonic()
    for _ in range(10):
        assert cache().set_many({"a": 1}) == ["a"]
        assert (cache().get("kept", "miss"), cache().get_many(["kept"]), cache().get_or_set("b", 2)) == ("miss", {}, 2)
        assert not any([cache().set("a", 1), cache().add("a", 1), cache().touch("kept"), cache().delete("kept")])
        cache().clear()
        assert cache().incr("kept") == 1
    print(f"100 calls took {(seconds := monotonic() - started_at):.2f} s with a timeout of 1 s")
    assert seconds < 2
    assert caplog.text.count("the cache is unavailable") == 1
    assert [flask.get("a"), flask.set("a", 1), flask.inc("a"), flask.delete_many("a"), flask.clear()] == [
        *(None, False, 1, [], False)
    ]
    start_all(nodes)
    wait_for(lambda: cache().get("kept") == 1 and flask.set("a", 1), seconds=30)
