"""A Prometheus scrape exports each of the node's counts under the right name and labels."""

import asyncio

import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from kvbus.core.metrics import BACKGROUND_STAT
from kvbus.core.pacing import WorkKind
from kvbus.core.types import NodeIndex
from kvbus.plugins import mode_plugin
from kvbus.runtime.metrics import NodeCollector, exposition, registry_for
from tests.monitoring import metrics_asked_for
from tests.sim.support.bench import Bench

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def scraped(world: Bench) -> Samples:
    """Return all samples of node 0 at time 0, keyed by name and sorted labels."""
    collector = NodeCollector(
        world.nodes[0], lambda: {"peer_refusals_total": 29, "loop_lag_seconds": 0.25}, lambda: 0.0
    )
    families = text_string_to_metric_families(generate_latest(registry_for(collector)).decode())
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in families
        for sample in family.samples
    }


@pytest.fixture
def world() -> Bench:
    """Return a simulated cluster whose node 0 has a distinct value for each metric."""
    world = Bench(3)
    metrics, links = world.nodes[0].metrics, world.nodes[0].links
    metrics.shed_total, metrics.peer_protocol_errors_total, metrics.bad_requests_total = 7, 11, 13
    metrics.damaged_reads_total, metrics.degraded_total = 37, 41
    links.set(NodeIndex(2), False)
    links.lost_total = 17
    metrics.requests("get", "ap", "ok").observe(0.002, 19)
    metrics.requests("put", "ap", "no_quorum").observe(0.3, 2)
    metrics.quorums("put", "ap").observe(0.0004, 23)
    metrics.quorum_failed("no_quorum", 3)
    metrics.quorum_failed("timeout", 5)
    metrics.quorum_failed("timeout", 1)
    for seconds in (0.0007, 0.0007, 20.0):
        metrics.fsync_seconds.observe(seconds)
    metrics.siblings.observe(1, 31)
    metrics.siblings.observe(26)
    return world


def test_counters_and_gauges_are_exported_under_their_names(world: Bench) -> None:
    samples = {name: value for (name, labels), value in scraped(world).items() if not labels}
    expected = {
        "kvbus_shed_total": 7,
        "kvbus_peer_protocol_errors_total": 11,
        "kvbus_bad_requests_total": 13,
        "kvbus_damaged_reads_total": 37,
        "kvbus_degraded_total": 41,
        "kvbus_links_lost_total": 17,
        "kvbus_peer_refusals_total": 29,
        "kvbus_loop_lag_seconds": 0.25,
        "kvbus_topology_epoch": 1,
        "kvbus_pending_operations": 0,
        "kvbus_wal_fsync_seconds_count": 3,
        "kvbus_wal_fsync_seconds_sum": pytest.approx(20.0014),
    }
    assert {name: samples[name] for name in expected} == expected


def test_histograms_and_failures_are_exported_per_label(world: Bench) -> None:
    samples = scraped(world)

    def sample(name: str, **labels: str) -> float | None:
        return samples.get((name, tuple(sorted(labels.items()))))

    assert sample("kvbus_request_seconds_count", op="get", mode="ap", outcome="ok") == 19
    assert sample("kvbus_request_seconds_sum", op="get", mode="ap", outcome="ok") == pytest.approx(0.038)
    assert sample("kvbus_request_seconds_count", op="put", mode="ap", outcome="no_quorum") == 2
    assert sample("kvbus_request_seconds_count", op="put", mode="ap", outcome="ok") == 0
    assert [sample("kvbus_operations_total", outcome=each) for each in ("ok", "no_quorum", "corrupt")] == [19, 2, 0]
    assert sample("kvbus_quorum_seconds_count", op="put", mode="ap") == 23
    assert sample("kvbus_quorum_failures_total", reason="no_quorum") == 3
    assert sample("kvbus_quorum_failures_total", reason="timeout") == 6


def test_scrape_yields_to_the_event_loop_and_has_the_standard_text(world: Bench) -> None:
    registry = registry_for(NodeCollector(world.nodes[0], dict, lambda: 0.0))

    async def scrape():
        task, turns = asyncio.create_task(exposition(registry)), 0
        while not task.done():
            await asyncio.sleep(0)
            turns += 1
        return task.result(), turns > 1

    assert asyncio.run(scrape()) == (generate_latest(registry), True)


def test_histogram_buckets_are_cumulative(world: Bench) -> None:
    samples = scraped(world)
    fsyncs = {
        dict(labels)["le"]: value
        for (name, labels), value in samples.items()
        if name == "kvbus_wal_fsync_seconds_bucket"
    }
    assert (fsyncs["0.0005"], fsyncs["0.001"], fsyncs["10.0"], fsyncs["+Inf"]) == (0, 2, 2, 3)
    siblings = {
        dict(labels)["le"]: value for (name, labels), value in samples.items() if name == "kvbus_siblings_bucket"
    }
    assert (siblings["1.0"], siblings["25.0"], siblings["50.0"], siblings["+Inf"]) == (31, 31, 32, 32)


def test_each_member_is_in_one_state(world: Bench) -> None:
    states = {
        (dict(labels)["member"], dict(labels)["state"])
        for (name, labels), value in scraped(world).items()
        if name == "kvbus_member_state" and value == 1
    }
    assert states == {("n1", "up"), ("n2", "up"), ("n3", "down")}


def test_cp_node_exports_the_metrics_used_by_dashboards_and_alerts() -> None:
    world = Bench(3, plugin=mode_plugin("cp"))

    def led() -> dict[object, float]:
        return {labels: value for (name, labels), value in scraped(world).items() if name.endswith("group_has_leader")}

    groups = [(("group", str(group)),) for group in range(0, 16, 2)]
    assert led() == dict.fromkeys(groups, 0)
    world.time.run(5)
    assert led() == dict.fromkeys(groups, 1)
    samples = scraped(world)
    asked = {name for name in metrics_asked_for() if name.startswith("kvbus_raft_")}
    assert len(asked) == 4
    assert asked <= {name for name, _ in samples}
    assert samples["kvbus_raft_has_leader", ()] == samples["kvbus_raft_groups", ()] == 8


def test_scrape_and_stats_report_the_load_and_size_of_each_keyspace() -> None:
    world = Bench(1)
    assert world.ask(0, "put", key=b"k", value=bytes(10 << 10))["ok"]
    load = world.nodes[0].metrics.keyspaces["default"]
    load.operations["put"], load.refused, load.received_bytes, load.sent_bytes = 2, 3, 5 << 10, 7 << 10
    samples = scraped(world).items()
    assert {name: value for (name, labels), value in samples if value and ("keyspace", "default") in labels} == {
        "kvbus_keyspace_operations_total": 2,
        "kvbus_keyspace_refused_total": 3,
        "kvbus_keyspace_received_bytes_total": 5 << 10,
        "kvbus_keyspace_sent_bytes_total": 7 << 10,
        "kvbus_keyspace_stored_bytes": pytest.approx(10 << 10, abs=100),
    }
    stats = world.ask(0, "stats")["stats"]
    figures = ("operations_total", "refused_total", "received_kib_total", "sent_kib_total", "stored_kib")
    assert [stats[f"keyspace_default_{figure}"] for figure in figures] == [2, 3, 5, 7, 10]


def test_scrape_and_stats_report_the_background_cpu_time_by_kind(world: Bench) -> None:
    world.nodes[0].pacer.cpu_seconds[WorkKind.ANTI_ENTROPY] = 1.5
    assert scraped(world)["kvbus_background_cpu_seconds_total", (("kind", "anti_entropy"),)] == 1.5
    stats = world.nodes[0].stats()
    assert {stat[1]: stats[stat[0]] for stat in map(BACKGROUND_STAT.fullmatch, stats) if stat}["anti_entropy"] == 1500
