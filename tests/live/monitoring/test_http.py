"""The node's HTTP endpoints: Prometheus metrics, health and readiness."""

import json
import re
import sys
from typing import cast

from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families

import kvbus
from tests.live.local_cluster import LocalCluster
from tests.live.private_mounts import need_tools
from tests.monitoring import metrics_asked_for
from tests.programs import run_program

FAMILIES = {
    "kvbus_request_seconds": "histogram",
    "kvbus_operations": "counter",
    "kvbus_quorum_seconds": "histogram",
    "kvbus_quorum_failures": "counter",
    "kvbus_degraded": "counter",
    "kvbus_wal_fsync_seconds": "histogram",
    "kvbus_siblings": "histogram",
    "kvbus_member_state": "gauge",
    "kvbus_member_condition": "gauge",
    "kvbus_gossip_status": "gauge",
    "kvbus_gossip_rounds": "counter",
    "kvbus_shed": "counter",
    "kvbus_limited_requests": "counter",
    "kvbus_keyspace_operations": "counter",
    "kvbus_keyspace_refused": "counter",
    "kvbus_keyspace_received_bytes": "counter",
    "kvbus_keyspace_sent_bytes": "counter",
    "kvbus_background_cpu_seconds": "counter",
    "kvbus_keyspace_stored_bytes": "gauge",
    "kvbus_keyspace_quota_bytes": "gauge",
    "kvbus_index_bytes": "gauge",
    "kvbus_index_built_ratio": "gauge",
    "kvbus_keyspace_history_bytes": "gauge",
    "kvbus_keyspace_history_age_seconds": "gauge",
    "kvbus_lost_partitions": "gauge",
    "kvbus_incomplete_partitions": "gauge",
    "kvbus_bad_requests": "counter",
    "kvbus_repaired_records": "counter",
    "kvbus_filling": "gauge",
    "kvbus_last_backup_timestamp_seconds": "gauge",
    "kvbus_last_archive_timestamp_seconds": "gauge",
    "kvbus_read_repairs": "counter",
    "kvbus_hints_pending": "gauge",
    "kvbus_fallback_partitions": "gauge",
    "kvbus_hint_replays": "counter",
    "kvbus_merkle_exchanges": "counter",
    "kvbus_merkle_keys_repaired": "counter",
    "kvbus_clock_confirmed": "gauge",
    "kvbus_fsync_wait_seconds": "gauge",
    "kvbus_clock_offset_seconds": "gauge",
    "kvbus_collected_keys": "counter",
    "kvbus_collection_lag_seconds": "gauge",
    "kvbus_pruned_actors": "counter",
    "kvbus_damaged_reads": "counter",
    "kvbus_peer_protocol_errors": "counter",
    "kvbus_links_lost": "counter",
    "kvbus_topology_epoch": "gauge",
    "kvbus_pending_operations": "gauge",
    "kvbus_memtable_bytes": "gauge",
    "kvbus_keys": "gauge",
    "kvbus_log_bytes": "gauge",
    "kvbus_read_only": "gauge",
    "kvbus_frozen_memtables": "gauge",
    "kvbus_flush_wait_seconds": "gauge",
    "kvbus_level0_depth": "gauge",
    "kvbus_damaged_tables": "gauge",
    "kvbus_cache_bytes": "gauge",
    "kvbus_cache_hits": "counter",
    "kvbus_cache_misses": "counter",
    "kvbus_bloom_probes": "counter",
    "kvbus_bloom_false_positive": "counter",
    "kvbus_flushed_bytes": "counter",
    "kvbus_compacted_bytes": "counter",
    "kvbus_loaded_bytes": "counter",
    "kvbus_maintenance_failures": "counter",
    "kvbus_sstable_bytes": "gauge",
    "kvbus_flush_seconds": "summary",
    "kvbus_compaction_seconds": "summary",
    "kvbus_build_info": "gauge",
    "kvbus_dropped_replies": "counter",
    "kvbus_client_pauses": "counter",
    "kvbus_dropped_peer_messages": "counter",
    "kvbus_peer_refusals": "counter",
    "kvbus_refused_connections": "counter",
    "kvbus_unauthorized": "counter",
    "kvbus_loop_lag_seconds": "gauge",
    "kvbus_loop_busy_seconds": "counter",
    "kvbus_disk_free_bytes": "gauge",
    "kvbus_disk_reserve_bytes": "gauge",
    "kvbus_job_errors": "counter",
    "kvbus_jobs_missed": "counter",
    "kvbus_moving_replicas": "gauge",
    "kvbus_rejected": "gauge",
    "kvbus_fault_rules": "gauge",
    "kvbus_fault_lost_frames": "counter",
}


def _families(cluster: LocalCluster, name: str) -> dict[str, Metric]:
    status, kind, body = cluster.http(name, "/metrics")
    assert status == 200
    assert kind.startswith("text/plain")
    families = list(text_string_to_metric_families(body))
    assert len({family.name for family in families}) == len(families), "a family stands twice"
    return {family.name: family for family in families}


def _sample(families: dict[str, Metric], name: str, **labels: str) -> float:
    return sum(
        sample.value
        for family in families.values()
        for sample in family.samples
        if sample.name == name and sample.labels == labels
    )


def _syncs(cluster: LocalCluster, name: str) -> int:
    """Return the number of commit log fsyncs that the node's engine reports."""
    with cluster.connect(name) as wire:
        return cast("dict[str, int]", wire.ask(op="stats")["stats"])["engine_syncs"]


def test_every_metric_family_has_a_type_and_a_description(cluster: LocalCluster) -> None:
    families = _families(cluster, "n1")
    assert {name: family.type for name, family in families.items()} == FAMILIES
    assert all(family.documentation for family in families.values())
    assert _sample(families, "kvbus_build_info", version=kvbus.__version__, node="n1", cluster=cluster.folder.name) == 1


def test_counters_match_the_requests_sent(cluster: LocalCluster) -> None:
    before, syncs_before = _families(cluster, "n2"), _syncs(cluster, "n2")
    keys = [b"count-%d" % number for number in range(100)]
    with cluster.connect("n2") as wire:
        for key in keys[:30]:
            assert wire.code(op="put", key=key, value=b"v") == "ok"
        assert wire.code(op="mput", keys=keys[30:], values=[b"v"] * 70) == "ok"
        for key in keys[:20]:
            assert wire.code(op="get", key=key) == "ok"
        assert wire.code(op="mget", keys=keys) == "ok"
        for key in keys[:10]:
            assert wire.code(op="delete", key=key) == "ok"
        assert wire.code(op="scan") == "ok"
        for _ in range(7):
            assert wire.code(op="put", key=b"x", value=b"v", w=9) == "no_quorum"
        for _ in range(5):
            assert wire.code(op="get", key=1) == "bad_request"
        wire.send_frames([b"\xff"])
        wire.receive()
        assert wire.code(op="cas", key=b"x") == "unsupported"
    after, syncs_after = _families(cluster, "n2"), _syncs(cluster, "n2")

    def grown(name: str, **labels: str) -> float:
        return _sample(after, name, **labels) - _sample(before, name, **labels)

    counted = {
        (op, outcome): grown("kvbus_request_seconds_count", op=op, mode="ap", outcome=outcome)
        for op, outcome in (("put", "ok"), ("get", "ok"), ("delete", "ok"), ("scan", "ok"), ("put", "no_quorum"))
    }
    assert counted == {
        ("put", "ok"): 100,
        ("get", "ok"): 120,
        ("delete", "ok"): 10,
        ("scan", "ok"): 1,
        ("put", "no_quorum"): 7,
    }
    assert grown("kvbus_quorum_seconds_count", op="put", mode="ap") == 100
    assert grown("kvbus_quorum_seconds_count", op="get", mode="ap") == 120
    assert grown("kvbus_quorum_failures_total", reason="no_quorum") == 7
    assert grown("kvbus_bad_requests_total") == 7
    assert grown("kvbus_keyspace_operations_total", keyspace="default", op="put") == 107
    assert grown("kvbus_keys") == 100
    assert grown("kvbus_wal_fsync_seconds_count") == syncs_after - syncs_before >= 30
    assert 0 < grown("kvbus_request_seconds_sum", op="put", mode="ap", outcome="ok") < 60


def test_buckets_are_cumulative_and_end_with_inf(cluster: LocalCluster) -> None:
    for family in _families(cluster, "n2").values():
        if family.type != "histogram":
            continue
        series: dict[tuple[tuple[str, str], ...], list[tuple[float, float]]] = {}
        counts: dict[tuple[tuple[str, str], ...], float] = {}
        for sample in family.samples:
            labels = tuple(sorted((key, value) for key, value in sample.labels.items() if key != "le"))
            if sample.name.endswith("_bucket"):
                series.setdefault(labels, []).append((float(sample.labels["le"]), sample.value))
            elif sample.name.endswith("_count"):
                counts[labels] = sample.value
        assert series.keys() == counts.keys()
        for labels, buckets in series.items():
            assert buckets == sorted(buckets)
            assert [value for _, value in buckets] == sorted(value for _, value in buckets)
            assert buckets[-1] == (float("inf"), counts[labels])


def test_created_timestamps_are_not_exported(cluster: LocalCluster) -> None:
    _, _, body = cluster.http("n1", "/metrics")
    assert "_created" not in body


def test_a_member_that_dies_changes_its_state(cluster: LocalCluster) -> None:
    def states() -> dict[str, str]:
        samples = _families(cluster, "n1")["kvbus_member_state"].samples
        return {sample.labels["member"]: sample.labels["state"] for sample in samples if sample.value == 1}

    assert states() == {"n1": "up", "n2": "up", "n3": "up"}
    lost_before = cluster.metric("n1", "kvbus_links_lost_total")
    cluster.kill("n3")
    with cluster.connect("n1") as wire:
        while states()["n3"] != "down":
            assert wire.code(op="ping") == "ok"
    assert cluster.http("n1", "/readyz")[0] == 200
    assert cluster.metric("n1", "kvbus_links_lost_total") - lost_before == 1
    cluster.start("n3")
    assert states() == {"n1": "up", "n2": "up", "n3": "up"}


def test_health_and_readiness_return_json(cluster: LocalCluster) -> None:
    status, kind, body = cluster.http("n1", "/healthz")
    assert (status, kind, json.loads(body)) == (200, "application/json", {"status": "ok"})
    status, kind, body = cluster.http("n1", "/readyz")
    assert (status, kind) == (200, "application/json")
    assert json.loads(body) == {"ready": True, "members": {"n1": "up", "n2": "up", "n3": "up"}}


def test_other_paths_and_methods_are_refused(cluster: LocalCluster) -> None:
    for path in ("/nothing", "/metrics/nothing", "/metrics/../etc/passwd", "/%00"):
        assert cluster.http("n1", path)[0] == 404, path
    for method in ("POST", "PUT", "DELETE", "PATCH"):
        assert cluster.http("n1", "/metrics", method=method)[0] == 405
    assert cluster.http("n1", "/metrics", method="HEAD")[0] == 200
    assert cluster.http("n1", "/readyz", method="HEAD")[0] == 200


def test_every_metric_used_by_dashboards_and_alerts_is_exported(cluster: LocalCluster) -> None:
    _, _, body = cluster.http("n1", "/metrics")
    kinds = re.findall(r"^# TYPE (\w+) (\w+)$", body, re.MULTILINE)
    parts = {"histogram": ("_bucket", "_count", "_sum"), "summary": ("_count", "_sum")}
    exposed = {name + part for name, kind in kinds for part in parts.get(kind, ("",))}
    # Raft metrics exist only if the cluster has CP keyspaces, and those of access rules only if it is secured.
    optional = ("kvbus_raft_", "kvbus_access_rules_")
    assert {name for name in metrics_asked_for() - exposed if not name.startswith(optional)} == set()


def test_asterisk_listens_on_all_addresses() -> None:
    need_tools("unshare")
    bound = "from kvbus.runtime.http import listen_http; print(listen_http('*:7403').getsockname()[:2])"
    done = run_program("unshare", "--net", sys.executable, "-c", bound)
    assert done.stdout == "('::', 7403)\n", done.stderr


def test_the_index_page_names_the_node_and_its_cluster(cluster: LocalCluster) -> None:
    status, content_type, page = cluster.http("n2", "/")
    assert (status, content_type) == (200, "text/html; charset=utf-8")
    assert "kvbus node n2" in page
    assert f"<b>{cluster.folder.name}</b>" in page
