"""Divides the test files between ``make test`` (the tier ``quick``), ``make test-data`` and ``make test-nightly``.

The quick tier must finish within three minutes on two cores, and must pass on a busy machine. ``.ci/run`` runs
the first two tiers, and should finish within fifteen minutes.
"""

TIERS = ("quick", "data", "nightly")
_QUICK_FOLDERS = ("unit/", "conformance/", "tidy/")
# These files of the quick folders take several seconds each.
_HEAVY = (
    "unit/ap/test_version_histories.py",
    "unit/deployment/test_kubernetes_manifests.py",
    "unit/runtime/test_standard_error.py",
    "unit/storage/test_lsm_crash.py",
    "unit/storage/test_lsm_model.py",
    "unit/storage/test_memory_engine.py",
    "unit/storage/test_row_cache.py",
    "unit/testing/test_linearizability_search.py",
)
# Short simulations of the main mechanisms, and smoke tests of both modes on real processes.
_SAMPLES = (
    "sim/test_anti_entropy.py",
    "sim/test_cp.py",
    "sim/test_feature_gate.py",
    "sim/test_growth.py",
    "sim/test_quorums.py",
    "sim/test_raft_faults.py",
    "sim/test_scans.py",
    "sim/test_sloppy_quorum.py",
    "sim/test_ttl.py",
    "sim/test_versions.py",
    "live/test_clients.py",
    "live/test_first_session.py",
    "live/test_pages.py",
)
# Long simulations that check the torture runs themselves, run all cases of full disks, or fuzz the peer protocol.
_NIGHTLY = (
    "sim/test_campaign.py",
    "sim/test_cp_campaign.py",
    "sim/test_full_disk_matrix.py",
    "sim/test_malformed_frames.py",
)
# The tests on real processes that guard against lost, corrupt or wrongly ordered data.
_DATA_GUARDS = tuple(
    f"live/test_{name}.py"
    for name in (
        "backup", "bank", "cp_kills", "disaster_recovery", "dump_guarantees", "engine_sigkill", "faults_live", "lock",
        "members", "stop", "strict_quorums", "transactions", "typed_workload",
    )
)  # fmt: skip


def tier_of(path: str) -> str:
    """Return the tier of a test file, given its path below ``tests/``."""
    if path in _SAMPLES or (path.startswith(_QUICK_FOLDERS) and path not in _HEAVY):
        return "quick"
    return "data" if path in _DATA_GUARDS or not path.startswith(("live/", "interop/", *_NIGHTLY)) else "nightly"
