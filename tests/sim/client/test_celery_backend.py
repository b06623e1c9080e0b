"""The Celery backend's chords and large results. The tests call the backend as a worker does."""

import runpy
import sys
from functools import partial
from itertools import count
from unittest.mock import patch

import pytest
from celery import Celery
from celery.app.task import Context
from celery.canvas import Signature
from celery.exceptions import ChordError
from kombu.exceptions import EncodeError

from kvbus import ClientError, ConfigError, RequestTimeout
from kvbus.contrib import celery as backend_module
from kvbus.contrib.chords import Chord

KEYSPACES = {"keys": "cp", "tags": {"mode": "cp", "placement": "tags"}}
pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces=KEYSPACES)
LARGE = "x" * 50_000
_numbers = count()


@pytest.fixture(params=KEYSPACES)
def app(request, kvbus_cluster, monkeypatch):
    url = kvbus_cluster.url(keyspace=request.param)
    with Celery(broker="memory://", backend=url, set_as_current=False) as app:
        app.conf.update(result_expires=600, result_backend_transport_options={"deadline_ms": 1000})
        app.bodies = []
        monkeypatch.setattr(Signature, "delay", lambda body, results: app.bodies.append(results))
        yield app


class Header:
    """A chord whose tasks the test finishes one by one."""

    def __init__(self, app, size):
        self.app, self.id = app, f"chord-{next(_numbers)}"
        self.ids = [f"{self.id}-{index}" for index in range(size)]
        self.body = app.signature("total", task_id=f"{self.id}-body")

    def start(self, results=None):
        self.app.backend.apply_chord((self.id, results or [*map(self.app.AsyncResult, self.ids)]), self.body)
        self.app.backend.set_chord_size(self.id, len(self.ids))
        return self

    def request(self, index):
        return Context(id=self.ids[index], group=self.id, group_index=index, chord=dict(self.body))

    def finish(self, *indexes, result=None):
        for index in indexes:
            self.app.backend.mark_as_done(self.ids[index], result or index, self.request(index))


def stored_keys(app):
    return [entry.key for entry in app.backend._client.scan()]


def test_a_redelivered_task_counts_once(app):
    header = Header(app, 3).start()
    header.finish(2, 2, 0, 2)
    assert app.bodies == []
    header.finish(1, 1, 0)
    assert app.bodies == [[0, 1, 2]]
    header.start().finish(0, 1, 2)
    assert app.bodies == [[0, 1, 2]] * 2


def test_a_nested_header_keeps_its_structure(app):
    header = Header(app, 3)
    first, *others = map(app.AsyncResult, header.ids)
    header.start([first, app.GroupResult("inner", others)]).finish(0, 1, 2)
    assert app.bodies == [[0, [1, 2]]]


def test_a_task_can_be_added_to_a_running_chord(app):
    header = Header(app, 1).start()
    header.ids.append("added")
    app.backend.add_to_chord(header.id, None)
    header.finish(0, 1)
    assert app.bodies == [[0, 1]]


def test_a_failed_task_fails_the_body_once(app):
    header = Header(app, 2).start()
    app.backend.mark_as_failure(header.ids[0], ValueError("broken"), request=header.request(0))
    header.finish(1)
    error = app.AsyncResult(header.body.id).result
    assert (type(error), "ValueError('broken')" in str(error), app.bodies) == (ChordError, True, [])
    app.backend.forget(header.body.id)
    header.finish(1)
    assert app.AsyncResult(header.body.id).state == "PENDING"


def test_get_raises_the_exception_of_the_task_that_has_failed_the_chord(app, monkeypatch):
    header = Header(app, 1).start()
    body = app.AsyncResult(header.body.id, parent=app.AsyncResult(header.ids[0]))
    fail = partial(app.backend.mark_as_failure, header.ids[0], ValueError("broken"), request=header.request(0))
    monkeypatch.setattr("celery.backends.base.time.sleep", lambda seconds: fail())
    with pytest.raises(ValueError, match="broken"):
        body.get(timeout=5)


def test_the_cost_of_a_task_does_not_grow_with_its_chord(app):
    def bytes_received(size):
        header, sizes = Header(app, size).start(), []
        app.backend._client._simulation._shell.loses_reply = lambda body: sizes.append(len(body))
        header.finish(0)
        return sum(sizes)

    assert bytes_received(500) < 1.5 * bytes_received(5)


def test_a_chord_outlives_result_expires_while_its_tasks_return(app, kvbus_cluster):
    app.backend.expires = 4
    header = Header(app, 5).start()
    for index in range(5):
        kvbus_cluster.sleep(3)
        header.finish(index, result=LARGE)
    assert app.bodies == [[LARGE] * 5]


def test_a_redelivery_starts_the_body_if_the_last_worker_has_died(app, monkeypatch, kvbus_cluster):
    monkeypatch.setattr("kvbus.contrib.chords.FAILOVER_SECONDS", 2)
    monkeypatch.setattr("kvbus.contrib.chords.sleep", kvbus_cluster.sleep)
    header, claim = Header(app, 1).start(), Chord.claim
    with patch.object(Chord, "claim", lambda chord: sys.exit(claim(chord))), pytest.raises(SystemExit):
        header.finish(0)
    header.finish(0)
    assert app.bodies == [[0]]


@pytest.mark.parametrize("expires", [600, None])
def test_a_finished_chord_leaves_only_markers_that_expire(app, expires):
    app.backend.expires = expires
    header = Header(app, 2).start()
    header.finish(0, 1, 1)
    assert (app.bodies, app.backend.restore_group(header.id, cache=False)) == ([[0, 1]], None)
    markers = [*app.backend._client.scan("chord-unlock-", with_values=True, with_ttl=True)]
    assert [each.ttl_ms is not None for each in markers] == [True, True]


def test_the_last_task_of_a_chain_stores_a_large_result(app):
    app.backend.mark_as_done("last", LARGE, request=Context(id="last", chain=[], parent_id="first"))
    assert app.AsyncResult("last").get() == LARGE
    with pytest.raises(EncodeError):
        app.backend.mark_as_done("alone", LARGE)


def test_a_large_result_fails_its_task_unless_other_tasks_depend_on_it(app):
    with pytest.raises(EncodeError, match="split_results"):
        app.backend.mark_as_done("alone", LARGE, request=Context(id="alone"))
    app.backend.mark_as_done("linked", LARGE, request=Context(id="linked", chain=[{"task": "next"}]))
    assert (app.AsyncResult("alone").state, app.AsyncResult("linked").get()) == ("PENDING", LARGE)


def test_a_large_result_is_stored_in_parts_which_go_with_it(app):
    app.conf.result_backend_transport_options = {**app.conf.result_backend_transport_options, "split_results": True}
    backend = app.backend
    backend.store_result("task", LARGE + "started", "STARTED")
    count_of_keys = len(stored_keys(app))
    backend.mark_as_done("task", LARGE)
    assert (app.AsyncResult("task").get(), len(stored_keys(app))) == (LARGE, count_of_keys)
    backend.expire(backend.get_key_for_task("task"), 100_000)
    assert min(each.ttl_ms for each in backend._client.scan(with_values=True, with_ttl=True)) > 99_000_000
    backend.forget("task")
    assert stored_keys(app) == []


@pytest.mark.parametrize(("timeout", "seconds"), [(0.1, 1), (5, 5)])
def test_a_read_waits_for_one_deadline_or_for_its_timeout(app, kvbus_cluster, timeout, seconds):
    kvbus_cluster.stop("n1")
    started_at = kvbus_cluster.now()
    with pytest.raises(ClientError):
        app.AsyncResult("task").get(timeout=timeout)
    assert seconds <= kvbus_cluster.now() - started_at < seconds + 1.5


def test_always_retry_outlasts_an_outage_and_repeats_a_write_under_its_id(app, kvbus_cluster, monkeypatch):
    app.conf.update(result_backend_always_retry=True, result_backend_max_retries=3)
    backend, ids = app.backend, []
    txn = backend._client.txn

    def fail_once(**fields):
        ids.append(fields["id"])
        reply = txn(**fields)
        if len(ids) == 1:
            raise RequestTimeout("no reply")
        return reply

    monkeypatch.setattr("kvbus.contrib.split_values.through_failover", lambda call, *_: call())
    monkeypatch.setattr(backend._client, "txn", fail_once)
    backend.store_result("task", None, "STARTED")
    backend.store_result("task", 42, "SUCCESS")
    assert ids[0] == ids[1] != ids[2]

    kvbus_cluster.pause("n1")
    monkeypatch.setattr(backend, "_sleep", lambda _: kvbus_cluster.resume("n1"))
    assert app.AsyncResult("task").result == 42


def test_an_earlier_celery_is_refused_with_the_command_that_upgrades_it(monkeypatch):
    monkeypatch.setattr("celery.VERSION", (5, 6, 3))
    with pytest.raises(ConfigError, match="pip install --upgrade celery"):
        runpy.run_path(backend_module.__file__)
