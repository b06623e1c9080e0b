"""Mutants that restore past kvbus bugs. Each needs a feature combination that only the swarm theme generates."""

from collections.abc import Mapping
from dataclasses import replace
from unittest.mock import patch

from kvbus.cluster.change_requests import ChangeFunction, ChangeRequests
from kvbus.cluster.clock import ClusterClock
from kvbus.core import keyspace
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology, changes, replication_factor
from kvbus.core.topology.document import Document
from kvbus.core.types import NodeIndex
from kvbus.torture.plan import SWARM
from kvbus_modes.ap.export import ApExporter
from kvbus_modes.ap.repair import rebalancing
from kvbus_modes.ap.repair.background import Work
from kvbus_modes.ap.versions import record
from kvbus_modes.cp.requests import counters
from kvbus_modes.cp.requests.dispatch import Dispatcher
from tests.mutants.planting import Mutant, replace_function, replace_method


def increment_id_expires() -> None:
    """The id of an increment expires with its counter, so a repeated increment counts again."""
    original = counters.increments

    def increments(request, pending_records, receipt_keys, time_ms, restores):
        with patch.object(counters, "_BEFORE_ANY_EXPIRY_MS", time_ms):
            return original(request, pending_records, receipt_keys, time_ms, restores)

    replace_function(original, increments)


def keyspace_checked_too_early() -> None:
    """A node validates a new keyspace when the request arrives, and ignores changes that are decided before it."""
    original = ChangeRequests.parse

    def read(self: ChangeRequests, op: str, fields: Mapping[str, object]) -> ChangeFunction:
        wish = original(self, op, fields)
        if op != "admin.keyspace" or fields["name"] in self._keyspaces:
            return wish

        def add(document: Document) -> Document:
            others = tuple(each for each in document.keyspaces if each.name != fields["name"])
            with patch.object(self, "_keyspaces", {k: v for k, v in self._keyspaces.items() if k != fields["name"]}):
                after = wish(replace(document, keyspaces=others))
            return changes.set_keyspace(document, next(each for each in after.keyspaces if each.name == fields["name"]))

        return add

    replace_method(ChangeRequests, "parse", read)


def corrupt_source_is_kept() -> None:
    """An AP target keeps asking a corrupt source for a partition, although other owners have intact replicas."""
    original = rebalancing.Rebalancer._copy_source

    def copy_source(self: rebalancing.Rebalancer, partition: int) -> NodeIndex | None:
        self._progress[partition].corrupt_peers.clear()
        return original(self, partition)

    replace_method(rebalancing.Rebalancer, "_copy_source", copy_source)


def touches_merge_by_bytes() -> None:
    """An AP replica chooses between two copies of a version by comparing their bytes, which can discard a touch."""
    replace_function(record.precedence, lambda sibling: (0, 0.0, 0, sibling))


def reused_name_keeps_its_prefix() -> None:
    """A reused keyspace name has the same engine keys as before, so an absent member brings dropped data back."""
    number, set_keyspace, update = keyspace.space_of, ChangeRequests._set_keyspace, Topology.update

    def without_collision_check(self, name, generation, fields, document):
        with patch.object(keyspace.DroppedKeyspace, "space", None):
            return set_keyspace(self, name, generation, fields, document)

    def spare_reused_names(self, state):
        update(self, state)
        self.dropped_spaces -= {each.space for each in state.keyspaces}

    replace_function(number, lambda name, generation=0: number(name))
    replace_method(ChangeRequests, "_set_keyspace", without_collision_check)
    replace_method(Topology, "update", spare_reused_names)


def founding_replicas_are_forgotten() -> None:
    """Raising the replication factor overwrites the founding value, so the nodes reject their data directories."""
    original = replication_factor.raise_replicas

    def raise_replicas(document, replicas, keyspaces):
        after = original(document, replicas, keyspaces)
        return after if after is document else replace(after, founding_replicas=None)

    replace_function(original, raise_replicas)


def backup_does_not_pause() -> None:
    """A leader keeps proposing writes between the two rounds of a backup."""
    original = Dispatcher.propose

    def propose(self: Dispatcher, now: float, out: Effects) -> None:
        with patch.object(self, "paused_until", 0.0):
            original(self, now, out)
        if now >= self.paused_until:
            self.paused_until = 0.0

    replace_method(Dispatcher, "propose", propose)


def backup_trusts_one_owner() -> None:
    """An AP owner is pinned without being reconciled with the other owners."""

    def reconcile(self: ApExporter, preparation: object, peer: NodeIndex, partitions: object) -> Work:
        yield None
        return b""

    replace_method(ApExporter, "_reconcile", reconcile)
    replace_method(ApExporter, "may_lack_writes", lambda *arguments: False)


def clock_is_trusted() -> None:
    """A node acts on its own wall clock, whatever the other members' clocks say."""

    def read(self: ClusterClock, now: float, wall_ms: int) -> int:
        self.wall_ms = wall_ms
        return wall_ms

    replace_method(ClusterClock, "read", read)
    replace_method(ClusterClock, "_step_to", lambda *arguments: None)
    replace_method(ClusterClock, "_agree_on_time", lambda self, now: setattr(self, "is_confirmed", True))


MUTANTS = [
    Mutant(
        "clock-is-trusted", "one wrong clock makes values expire early", clock_is_trusted,
        by=("durable", "locked"), theme=SWARM,
    ),
    Mutant(
        "backup-does-not-pause", "a backup has a CP write without its predecessor", backup_does_not_pause,
        test="tests/sim/backup/test_backup.py::test_backups_that_start_together_each_capture_a_point_in_time",
    ),
    Mutant(
        "backup-trusts-one-owner", "a backup lacks an acknowledged AP write", backup_trusts_one_owner,
        test="tests/sim/backup/test_backup.py::test_owner_that_missed_writes_exports_them",
    ),
    Mutant(
        "incr-id-expires", "an increment's id expires with its counter", increment_id_expires,
        by=("counted once",), theme=SWARM,
    ),
    Mutant(
        "keyspace-mode-race", "one keyspace is added in two modes at once", keyspace_checked_too_early,
        by=("keyspaces",), theme=SWARM,
    ),
    Mutant(
        "corrupt-source-is-kept", "a rebalance waits for a corrupt source forever", corrupt_source_is_kept,
        test="tests/sim/disks/test_ap_rebalancing_with_corruption.py::test_a_corrupt_source_is_decommissioned",
    ),
    Mutant(
        "touches-merge-by-bytes", "a merge discards an acknowledged touch", touches_merge_by_bytes,
        test="tests/unit/ap/test_touch_merge.py::test_concurrent_touches_yield_the_documented_expiry",
    ),
    Mutant(
        "reused-name-keeps-prefix", "dropped data return under a reused name", reused_name_keeps_its_prefix,
        test="tests/sim/keyspaces/test_dropped_keyspaces.py::test_dropped_data_never_return_from_an_absent_member",
    ),
    Mutant(
        "founding-replicas-lost", "nodes cannot restart after kvbus replicas", founding_replicas_are_forgotten,
        by=("recovery", "recovered"), theme=SWARM,
    ),
]  # fmt: skip
