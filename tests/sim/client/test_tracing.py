"""The spans of both clients, as the OpenTelemetry SDK exports them."""

import asyncio
import gc
import inspect
import runpy
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec

import pytest
from opentelemetry import context
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from kvbus import AsyncClient, Client, Conflict, LockTimeout, NoQuorum, RequestTimeout
from kvbus.contrib import opentelemetry
from kvbus.contrib.opentelemetry import instrument, uninstrument

pytestmark = [
    pytest.mark.tier("nightly"),
    pytest.mark.kvbus(mode="sim", keyspaces={"shop": {"mode": "cp", "placement": "one"}}),
]


class Traces:
    def __init__(self):
        self.exporter, self.provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = self.provider.get_tracer("application").start_as_current_span

    def spans(self):
        return [span for span in self.exporter.get_finished_spans() if span.kind is SpanKind.CLIENT]

    def column(self, attribute):
        return [span.attributes.get(attribute) for span in self.spans()]

    def parents(self):
        names = {span.context.span_id: span.name for span in self.exporter.get_finished_spans()}
        return [span.parent and names[span.parent.span_id] for span in self.spans()]


@pytest.fixture
def traces(kvbus_cluster):
    recorded = Traces()
    instrument(tracer_provider=recorded.provider)
    yield recorded
    uninstrument()
    assert not opentelemetry._call_of
    assert not any("secret" in span.to_json() for span in recorded.spans())


def test_each_blocking_call_has_one_span(kvbus_cluster, traces):
    client = kvbus_cluster.client("n2", keyspace="shop")
    client.put_many({"secret1": "secret", "secret2": "secret"})
    with client.pipeline() as batch:
        batch.get("secret", keyspace="default")
    client.modify("secret", lambda values: "secret")
    assert len(list(client.scan())) == 3
    assert [span.name for span in traces.spans()] == ["put_many shop", "pipeline default", "modify shop", "scan shop"]
    assert dict(traces.spans()[0].attributes) == {
        "db.system.name": "kvbus",
        "db.operation.name": "put_many",
        "db.operation.batch.size": 2,
        "db.namespace": "shop",
        "server.address": "n2",
        "kvbus.node": "n2",
        "kvbus.outcome": "ok",
        "kvbus.retries": 0,
    }


@pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp"}})
def test_each_request_of_an_index_has_a_span(kvbus_cluster, traces):
    index = kvbus_cluster.client().collection("user/").index("text:name")
    index.create()
    created = len(traces.spans())
    assert (index.count(("secret",)), index.page(("secret",)).items, [*index.items()]) == (0, [], [])
    index.drop()
    assert [span.name for span in traces.spans()[created:]] == [*["index_page default"] * 3, "admin default"]


@pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp"}})
@pytest.mark.asyncio
async def test_each_call_of_a_queue_has_one_span_and_renewals_join_no_trace(kvbus_cluster, traces):
    async with kvbus_cluster.async_client() as client:
        queue = client.queue("job/", lease_ms=6000)
        await queue.stats()
        created = len(traces.spans())
        with traces.span("work"):
            await queue.put("secret", delay_ms=2000)
            async with await queue.claim(wait_ms=3000) as job:
                await asyncio.sleep(3)
                await job.ack()
    names = ["queue.put", "queue.claim", "txn", "job.ack", "job.finish"]
    assert traces.column("db.operation.name")[created:] == names
    assert traces.parents()[created:] == ["work", "work", None, "work", "work"]
    assert traces.column("kvbus.node")[-2] == "n1"


@pytest.mark.asyncio
async def test_spans_report_outcomes_and_retries(kvbus_cluster, traces):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        with pytest.raises(Conflict):
            await client.cas("secret", "secret", rev=99)
        await client.get_many(["secret"], keyspace="missing", raise_on_error=False)
        client.get("secret").cancel()
        kvbus_cluster.partition("n1 | n2 | n3")
        with pytest.raises(RequestTimeout):
            await client.put("other", "secret", deadline_ms=300)
        await asyncio.sleep(6)
        with pytest.raises(NoQuorum):
            await client.put("secret", "secret")
    assert traces.column("kvbus.outcome") == ["failed", "failed", "cancelled", "unknown", "failed"]
    assert traces.column("error.type") == ["conflict", "unknown_keyspace", None, "timeout", "no_quorum"]
    assert traces.column("kvbus.retries") == [0, 0, 0, 0, 1]
    assert traces.column("db.response.status_code")[0] == "conflict"
    assert [span.status.status_code for span in traces.spans()[:2]] == [StatusCode.UNSET, StatusCode.ERROR]


@pytest.mark.kvbus(mode="sim", keyspaces={"counters": {"typed": True}})
def test_span_shows_a_degraded_reply(kvbus_cluster, traces):
    client = kvbus_cluster.client("n1")
    client.put("secret", "v")
    kvbus_cluster.partition("n1 | n2,n3")
    kvbus_cluster.sleep(6)
    client.put("secret", "v")
    client.incr("secret", keyspace="counters")
    client.modify("secret", lambda values: "w")
    assert traces.column("kvbus.degraded") == [None, True, True, True]


def test_suppressed_calls_have_no_span(kvbus_cluster, traces):
    token = context.attach(context.set_value(context._SUPPRESS_INSTRUMENTATION_KEY, True))
    kvbus_cluster.client().modify("secret", lambda values: "w")
    context.detach(token)
    assert traces.spans() == []


@pytest.mark.asyncio
async def test_renewals_do_not_join_the_trace_that_acquired_the_lock(kvbus_cluster, traces):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        lock = client.lock("secret", ttl_ms=3000)
        with traces.span("start-up"):
            await lock.acquire()
        await asyncio.sleep(2.5)
        await lock.release()
    assert traces.parents() == ["start-up", None, None, None]


@pytest.mark.asyncio
async def test_transactions_and_locks_have_spans(kvbus_cluster, traces):
    async def conflict_once(transaction):
        if await transaction.get("secret") is None:
            await other.put("secret", "1")
        transaction.put("secret", "2")

    async with (
        kvbus_cluster.async_client(keyspace="shop") as client,
        kvbus_cluster.async_client(keyspace="shop") as other,
    ):
        await client.transact(conflict_once)
        async with client.lock("secret lock", ttl_ms=3000):
            await asyncio.sleep(1.5)
            with suppress(LockTimeout):
                await client.lock("secret lock", ttl_ms=3000, timeout_ms=0).acquire()
    names = ["put", "transact", "lock.acquire", "touch", "lock.acquire", "lock.release"]
    assert traces.column("db.operation.name") == names
    assert (traces.parents()[0], traces.column("kvbus.retries")[1]) == ("transact shop", 1)


@pytest.mark.asyncio
async def test_batched_calls_keep_the_parents_of_their_tasks(kvbus_cluster, traces):
    async def handle(name):
        with traces.span(name):
            await client.put(name, "v")
            await asyncio.create_task(client.modify(name, lambda values: "w"))
            await (await asyncio.to_thread(lambda: client.get_many([name])))

    instrument(tracer_provider=traces.provider, capture_keys=True)
    async with kvbus_cluster.async_client() as client:
        await asyncio.gather(*map(handle, "abc"))
    assert traces.parents() == traces.column("db.operation.parameter.key")
    assert sorted(traces.parents()) == list("aaabbbccc")


@pytest.mark.kvbus(mode="real", nodes=1)
def test_threads_that_share_a_client_keep_their_parents(kvbus_cluster, traces):
    def handle(name):
        with traces.span(name):
            client.put(name, "v")
            client.get(name)

    instrument(tracer_provider=traces.provider, capture_keys=True)
    client = kvbus_cluster.client()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(handle, map(str, range(20))))
    assert traces.parents() == traces.column("db.operation.parameter.key")
    assert [f"tcp://127.0.0.1:{port}" for port in traces.column("server.port")] == kvbus_cluster.addresses * 40


@pytest.mark.asyncio
async def test_error_that_nobody_awaits_is_still_logged(kvbus_cluster, traces, caplog):
    async with kvbus_cluster.async_client(keyspace="missing") as client:
        client.put("k", "v")
        await asyncio.sleep(1)
    gc.collect()
    assert "never retrieved" in caplog.text


def test_uninstrument_restores_the_methods():
    before = Client.get, AsyncClient.get
    instrument()
    instrument()
    kinds = [inspect.iscoroutinefunction(each) for each in (AsyncClient.get, AsyncClient.ping, AsyncClient.transact)]
    uninstrument()
    assert (kinds, (Client.get, AsyncClient.get)) == ([True, True, True], before)


def test_tracing_can_be_imported_without_the_private_key_of_opentelemetry(monkeypatch):
    monkeypatch.delattr(context, "_SUPPRESS_INSTRUMENTATION_KEY")
    assert "instrument" in runpy.run_path(find_spec("kvbus.contrib.opentelemetry").origin)


def test_a_call_that_begins_with_the_facts_names_its_own_keyspace(kvbus_cluster, traces):
    client = kvbus_cluster.client()
    client.queue("job/", keyspace="shop").put(1)
    client.transact(lambda t: t.put("a", "1") or 1, id="once", result_type=int, keyspace="shop")
    assert [span.name for span in traces.spans()] == ["queue.put shop", "transact shop"]
