"""Divides the test files between ``make test`` (the tier ``quick``), ``make test-data`` and ``make test-nightly``.

The quick tier must finish within three minutes on two cores, and must pass on a busy machine. ``.ci/run`` runs
the first two tiers, and should finish within fifteen minutes.
"""

TIERS = ("quick", "data", "nightly")
_QUICK_FOLDERS = ("unit/", "conformance/", "tidy/")
# These files of the quick folders take several seconds each.
_HEAVY = (
    "tidy/test_example_types.py",
    "unit/ap/test_version_histories.py",
    "unit/deployment/test_dashboards.py",
    "unit/deployment/test_kubernetes_manifests.py",
    "unit/runtime/test_standard_error.py",
    "unit/storage/test_lsm_corruption.py",
    "unit/storage/test_lsm_crash.py",
    "unit/storage/test_lsm_model.py",
    "unit/storage/test_memory_engine.py",
    "unit/storage/test_row_cache.py",
    "unit/testing/test_linearizability_search.py",
)
# Short simulations of the main mechanisms, and smoke tests of both modes on real processes.
_SAMPLES = (
    "sim/ap/test_anti_entropy.py",
    "sim/cp/test_cp.py",
    "sim/cluster/test_feature_gate.py",
    "sim/cluster/test_growth.py",
    "sim/ap/test_quorums.py",
    "sim/cp/test_raft_faults.py",
    "sim/ap/test_scans.py",
    "sim/ap/test_sloppy_quorum.py",
    "sim/operations/test_ttl.py",
    "sim/ap/test_versions.py",
    "live/client/test_clients.py",
    "live/operations/test_first_session.py",
    "live/deployment/test_pages.py",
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
    "live/operations/test_typed_workload.py",
    "live/tools/test_faults_live.py",
)


def tier_of(path: str) -> str:
    """Return the tier of a test file, given its path below ``tests/``."""
    if path in _SAMPLES or (path.startswith(_QUICK_FOLDERS) and path not in _HEAVY):
        return "quick"
    return "data" if path in _DATA_GUARDS or not path.startswith(("live/", "interop/", *_NIGHTLY)) else "nightly"
