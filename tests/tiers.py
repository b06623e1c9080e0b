"""Divides the test files between ``make test`` (the tier ``quick``), ``make test-data`` and ``make test-nightly``.

The quick tier must finish within three minutes on two cores, and must pass on a busy machine. ``.ci/run`` runs
the first two tiers, and should finish within fifteen minutes.
"""

TIERS = ("quick", "data", "nightly")
_QUICK_FOLDERS = ("unit/", "conformance/", "scripts/", "tidy/")
# These files of the quick folders take several seconds each.
_HEAVY = (
    "tidy/test_example_types.py",
    "unit/ap/test_overwrites.py",
    "unit/ap/test_version_histories.py",
    "unit/core/test_load_bound.py",
    "unit/core/test_placement.py",
    "unit/deployment/test_dashboards.py",
    "unit/deployment/test_kubernetes_manifests.py",
    "unit/runtime/test_standard_error.py",
    "unit/storage/test_disk_reserve.py",
    "unit/storage/test_lsm_corruption.py",
    "unit/storage/test_lsm_crash.py",
    "unit/storage/test_lsm_model.py",
    "unit/storage/test_memory_engine.py",
    "unit/storage/test_row_cache.py",
    "unit/storage/test_tiers.py",
    "unit/storage/test_verification.py",
    "unit/testing/test_linearizability_search.py",
    "unit/wire/test_item_limits.py",
)
# Short simulations of the main mechanisms, and smoke tests of both modes on real processes.
_SAMPLES = (
    "sim/cp/test_cp.py",
    "sim/ap/test_quorums.py",
    "sim/ap/test_sloppy_quorum.py",
    "sim/operations/test_ttl.py",
    "sim/ap/test_versions.py",
    "live/client/test_clients.py",
    "live/operations/test_first_session.py",
)
# Long simulations that check or replay torture runs, run all cases of disk faults, or fuzz the peer protocol.
_NIGHTLY = (
    "tidy/test_example_types.py",  # mypy starts without a cache.
    "sim/client/test_seeded_reports.py",  # Each test starts pytest.
    "sim/torture/test_campaign.py",
    "sim/torture/test_cp_campaign.py",
    "sim/torture/test_saved_plans.py",
    "sim/disks/test_damage_matrix.py",
    "sim/disks/test_full_disk_matrix.py",
    "sim/disks/test_rollbacks.py",
    "sim/node/test_malformed_frames.py",
    "unit/storage/test_memory_engine.py",
    # These tests take long, and the torture themes exercise the same mechanisms.
    "sim/ap/test_faults.py",
    "sim/cluster/test_lost_members.py",
    "sim/cluster/test_replication_factor.py",
    "sim/cluster/test_sorted_loads.py",
    "sim/disks/test_ap_rebalancing_with_corruption.py",
    "sim/disks/test_bit_rot.py",
    "sim/disks/test_cp_rebalancing_with_corruption.py",
    "sim/keyspaces/test_dropped_keyspaces.py",
    "sim/operations/test_counters.py",
    # These tests concern load, availability and tools rather than lost data.
    "sim/ap/test_large_answers.py",
    "sim/ap/test_repair_cost.py",
    "sim/backup/test_backup_pacing.py",
    "sim/client/test_asyncio_applications.py",
    "sim/client/test_bursts.py",
    "sim/client/test_cache_size_limit.py",
    "sim/client/test_client_discovery.py",
    "sim/client/test_job_store.py",
    "sim/client/test_lock_sharing.py",
    "sim/client/test_seeded_tests.py",
    "sim/client/test_service_recipe.py",
    "sim/client/test_tracing.py",
    "sim/client/test_watch.py",
    "sim/cluster/test_data_centres.py",
    "sim/cluster/test_gossip.py",
    "sim/cluster/test_machines.py",
    "sim/cluster/test_reachability.py",
    "sim/cluster/test_waiting_changes.py",
    "sim/cp/test_forwarded_load.py",
    "sim/cp/test_large_groups.py",
    "sim/cp/test_leader_hints.py",
    "sim/cp/test_snapshots_under_load.py",
    "sim/disks/test_disk_reserve.py",
    "sim/disks/test_slow_disks.py",
    "sim/gateway/test_redis_commands.py",
    "sim/gateway/test_redis_hot_keys.py",
    "sim/gateway/test_redis_memory.py",
    "sim/gateway/test_redis_overload.py",
    "sim/gateway/test_redis_reference.py",
    "sim/gateway/test_redis_scripts.py",
    "sim/gateway/test_redis_sets.py",
    "sim/keyspaces/test_file_keyspaces.py",
    "sim/keyspaces/test_first_cp_keyspace.py",
    "sim/keyspaces/test_placement_with_other_features.py",
    "sim/keyspaces/test_value_limit.py",
    "sim/node/test_measured_requests.py",
    "sim/node/test_metrics.py",
    "sim/node/test_pacing.py",
    "sim/node/test_readiness.py",
    "sim/node/test_startup_deadlines.py",
    "sim/node/test_storage_budget.py",
    "sim/node/test_waiting_requests.py",
    "sim/node/test_work_per_operation.py",
    "sim/operations/test_ordered_scans.py",
    "sim/torture/test_hash_seeds.py",
    "sim/torture/test_overload_theme.py",
    "sim/torture/test_simulated_faults.py",
    "sim/torture/test_swarm_items.py",
    "unit/core/test_load_bound.py",
    "unit/core/test_placement.py",
    "unit/deployment/test_dashboards.py",
    "unit/deployment/test_kubernetes_manifests.py",
    "unit/runtime/test_standard_error.py",
    "unit/storage/test_disk_reserve.py",
    "unit/storage/test_row_cache.py",
    "unit/testing/test_linearizability_search.py",
    "unit/wire/test_item_limits.py",
)
# The tests on real processes that guard against lost, corrupt or wrongly ordered data.
_DATA_GUARDS = (
    "live/backup/test_backup.py",
    "live/backup/test_disaster_recovery.py",
    "live/backup/test_dump_guarantees.py",
    "live/cluster/test_cp_kills.py",
    "live/cluster/test_members.py",
    "live/cluster/test_stop.py",
    "live/disks/test_engine_sigkill.py",
    "live/operations/test_bank.py",
    "live/operations/test_lock.py",
    "live/operations/test_strict_quorums.py",
    "live/operations/test_transactions.py",
)


def tier_of(path: str) -> str:
    """Return the tier of a test file, given its path below ``tests/``."""
    if path in _SAMPLES or (path.startswith(_QUICK_FOLDERS) and path not in _HEAVY):
        return "quick"
    return "data" if path in _DATA_GUARDS or not path.startswith(("live/", "interop/", *_NIGHTLY)) else "nightly"
