"""The safety kernel: the files in which a wrong decision can lose data, return a wrong result or admit a stranger."""

from typing import NamedTuple


class Area(NamedTuple):
    """A part of the kernel, and the test files and folders below ``tests/`` that must notice a mutation in it."""

    files: tuple[str, ...]
    tests: tuple[str, ...]


def _in(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/{name}.py" for name in names.split())


AREAS = {
    "paxos": Area(
        files=_in("kvbus/cluster", "paxos sole_voter"),
        tests=(
            *_in("unit/cluster", "test_paxos test_paxos_rules test_sole_voter"),
            "scripts",
            *_in("sim/cluster", "test_concurrent_changes test_first_change test_sole_voter"),
            "sim/disks/test_topology_on_full_disks.py",
        ),
    ),
    "raft": Area(
        files=_in("kvbus/consensus", "group leader log quorum"),
        tests=("unit/consensus", "unit/cp", "scripts", *_in("sim/cp", "test_cp_rebuild test_raft test_raft_faults")),
    ),
    "cp": Area(
        files=(
            *_in("modes/kvbus_modes/cp/requests", "conditions direct_reader proposals read_index_reads transactions"),
            *_in("modes/kvbus_modes/cp/raft", "entries removals"),
            "kvbus/core/topology/restores.py",
        ),
        tests=(
            "unit/cp",
            *_in("unit/core", "test_restored_keys test_transaction_order"),
            "conformance/test_modes.py",
            *_in("sim/cp", "test_cp test_cp_expiry test_cp_fast_paths test_cp_scans"),
            *_in("sim/operations", "test_incr_ids test_touch test_transaction_conditions test_transactions test_ttl"),
            "sim/client/test_direct_gets.py",
        ),
    ),
    "history": Area(
        files=(
            *_in("modes/kvbus_modes/cp/raft", "history history_retention"),
            "kvbus/core/history_positions.py",
            "kvbus/node/watch/feed.py",
        ),
        tests=(
            "unit/cp/test_history.py",
            "sim/client/test_change_feeds.py",
            "sim/keyspaces/test_feed_with_other_features.py",
            "sim/backup/test_archiving.py",
        ),
    ),
    "archive": Area(
        files=(*_in("kvbus/backup", "archive archiver periods"), "modes/kvbus_modes/cp/change_export.py"),
        tests=(
            *_in("unit/cli", "test_archive_objects test_archiver"),
            "unit/cp/test_history.py",
            "sim/backup/test_archiving.py",
        ),
    ),
    "indexes": Area(
        files=(
            *_in("kvbus/core/indexes", "definition encoding query"),
            *_in("modes/kvbus_modes/cp/indexes", "builder empty_ranges maintenance records"),
            *_in("modes/kvbus_modes/cp/requests", "index_queries index_reads"),
            "kvbus/cluster/index_changes.py",
        ),
        tests=(
            "unit/core/test_index_encoding.py",
            *_in("unit/cp", "test_index_maintenance test_index_reads"),
            *_in("sim/cp", "test_index_queries test_index_faults"),
            "sim/keyspaces/test_indexes_with_other_features.py",
        ),
    ),
    "ap": Area(
        files=(
            *_in("modes/kvbus_modes/ap/versions", "context removals siblings"),
            *_in("modes/kvbus_modes/ap/repair", "tombstone_gc two_rounds"),
            *_in("modes/kvbus_modes/ap", "batch replica/ownership"),
            "kvbus/core/quorum.py",
        ),
        tests=(
            "unit/ap",
            "unit/core/test_quorum.py",
            "scripts",
            *_in("sim/ap", "test_clock_pruning test_order test_quorums test_sloppy_quorum"),
            *_in("sim/ap", "test_tombstone_gc test_versions"),
            *_in("sim/operations", "test_touch test_ttl"),
        ),
    ),
    "typed": Area(
        files=_in("modes/kvbus_modes/ap", "coordinator/typed_rules versions/typed_writes"),
        tests=("unit/ap/test_typed_state.py", *_in("sim/operations", "test_typed_calls test_typed_faults")),
    ),
    "storage": Area(
        files=_in("storage/kvbus_storage", "log/commit_log log/recovery lsm/manifest lsm/opening"),
        tests=("unit/storage",),
    ),
    "identity": Area(
        files=("kvbus/identity/node_file.py", "kvbus/identity/handshake.py", "kvbus/core/authorization.py"),
        tests=(
            *_in("unit/node", "test_adoption test_data_directory test_node"),
            "unit/core/test_authorization.py",
            "unit/runtime/test_topology_offer.py",
            *_in("unit/identity", "test_handshake test_handshake_rules test_identity test_identity_fields"),
            *_in("sim/cluster", "test_foreign_directories test_rejected_peers test_removed_peers"),
        ),
    ),
    "rollbacks": Area(
        files=_in("kvbus/identity", "peer_positions rollback_detector"),
        tests=(*_in("unit/identity", "test_handshake_rules test_rollback_dates"), "sim/disks/test_stale_records.py"),
    ),
    "machines": Area(files=("kvbus/core/topology/shared_machines.py",), tests=("unit/core/test_shared_machines.py",)),
    "losses": Area(
        files=(
            "kvbus/cluster/force_remove.py",
            *_in("kvbus/identity", "loss_monitor loss_rules"),
            "kvbus/core/backup/revisions.py",
            "kvbus/core/topology/losses.py",
            "modes/kvbus_modes/cp/raft/loss_guard.py",
        ),
        tests=(
            "unit/cluster/test_force_remove.py",
            *_in("unit/identity", "test_loss_monitor test_loss_rules"),
            "unit/core/test_revisions.py",
            "sim/cluster/test_force_remove.py",
            "unit/cp/test_loss_guard.py",
            *_in("sim/disks", "test_copied_directories test_lost_data test_lost_data_in_moves"),
        ),
    ),
    "lost_replies": Area(
        files=(
            *_in("modes/kvbus_modes/ap/coordinator", "dispatch replies scans"),
            *_in("modes/kvbus_modes/ap", "repair/anti_entropy replica/direct_reader"),
        ),
        tests=(
            *_in("sim/ap", "test_reads_of_lost_partitions test_quorums test_local_levels test_sloppy_quorum"),
            "sim/ap/test_tombstone_gc.py",
            *_in("sim/operations", "test_ordered_scans test_typed_faults"),
            *_in("sim/client", "test_direct_gets test_long_listings"),
        ),
    ),
    "gateway": Area(
        files=("kvbus/gateway/redis/requests/snapshots.py",), tests=("sim/gateway/test_redis_single_reads.py",)
    ),
    "client": Area(
        files=(
            "kvbus/client/api/lease.py",
            "kvbus/client/machine/per_key_order.py",
            "kvbus/client/machine/turns.py",
        ),
        tests=(
            *_in("unit/client", "test_async_transact test_batching test_eager_calls test_modify test_outcomes"),
            *_in("unit/client", "test_lease_rules test_overlapping_operations test_overload_retries"),
            *_in("unit/client", "test_per_key_order test_state_machine test_turns"),
            *_in("sim/client", "test_company test_hot_keys test_lock test_lock_objects test_semaphores"),
        ),
    ),
}
