"""Mutants of the sloppy quorum, hinted handoff and tombstone garbage collection."""

from collections.abc import Generator

from kvbus.core.types import NodeIndex
from kvbus_modes.ap.coordinator import sloppy_quorum
from kvbus_modes.ap.repair.background import PeerRequest
from kvbus_modes.ap.repair.clock_pruning import ClockPruner
from kvbus_modes.ap.repair.hinted_handoff import HintedHandoff
from kvbus_modes.ap.repair.tombstone_gc import TombstoneCollector
from kvbus_modes.ap.repair.two_rounds import Fingerprints
from kvbus_modes.ap.replica.store import Replica
from tests.mutants.planting import Mutant, override_method, replace_function, replace_method


def fallback_says_absent() -> None:
    """A fallback node that never stored a key reports the key as absent."""
    replace_function(sloppy_quorum.includes_owner, lambda replicas, answered: bool(answered))
    replace_function(sloppy_quorum.unknown_deletes, lambda located, current: [])


def changed_copy_removed() -> None:
    """Hinted handoff removes a record that was overwritten while its older version was being handed off."""
    original = Replica.purge_unchanged

    def forget(self: Replica, keys: list[bytes], records: list[bytes]) -> int:
        present = self.current_records(keys)
        return original(self, keys, [now or before for now, before in zip(present, records, strict=True)])

    replace_method(Replica, "purge_unchanged", forget)


def handed_to_those_there() -> None:
    """Hinted handoff removes records as soon as the reachable owners have them, even if no owner is reachable."""
    original = HintedHandoff._hand_off_partition

    def hand_over(self: HintedHandoff, head: bytes) -> Generator[PeerRequest | None, bytes]:
        owners = self._owners[head]
        self._owners[head] = tuple(owner for owner in owners if self._links.reachable() >> owner & 1)
        try:
            yield from original(self, head)
        finally:
            self._owners[head] = owners

    replace_method(HintedHandoff, "_hand_off_partition", hand_over)


def owners_asked_only() -> None:
    """Tombstone garbage collection waits only for a key's owners, although other nodes may hold an old version."""
    others, collect_votes = TombstoneCollector._others, TombstoneCollector._collect_votes

    def reachable(self: TombstoneCollector) -> list[NodeIndex]:
        return [peer for peer in others(self) if self._context.links.reachable() >> peer & 1]

    def ask(self: TombstoneCollector, prints: Fingerprints, voters):
        there = {self._context.me, *reachable(self)}
        prints = {key: asked for key, asked in prints.items() if there.issuperset(self._owners(key))}
        return collect_votes(self, prints, voters)

    override_method(TombstoneCollector, "_others", reachable)
    override_method(TombstoneCollector, "_collect_votes", ask)


def written_partition_reported_empty() -> None:
    """A fallback node still reports a partition as empty after it has stored a record in it."""
    original = Replica.store

    def store(self: Replica, *given, **options):
        before = set(self.empty_partitions)
        lsn = original(self, *given, **options)
        self.empty_partitions = before
        return lsn

    replace_method(Replica, "store", store)


def pruned_without_absent_members() -> None:
    """Clock pruning ignores members that are down, although they may hold a write of a retired actor."""
    others = ClockPruner._others

    def reachable(self: ClockPruner) -> list[NodeIndex]:
        return [peer for peer in others(self) if self._context.links.reachable() >> peer & 1]

    override_method(ClockPruner, "_others", reachable)


_SLOPPY_QUORUM, _COLLECTION = "tests/sim/ap/test_sloppy_quorum.py::", "tests/sim/ap/test_tombstone_gc.py::"
MUTANTS = [
    Mutant(
        "written-partition-empty",
        "tombstone collection overlooks a fallback node's old value",
        written_partition_reported_empty,
        test=_COLLECTION + "test_reachable_fallback_node_blocks_the_collection_of_a_key_that_it_holds",
    ),
    Mutant(
        "pruned-without-absent",
        "clock pruning loses a write that only an absent member holds",
        pruned_without_absent_members,
        test="tests/sim/ap/test_clock_pruning.py::test_write_that_only_an_absent_member_holds_survives",
    ),
    Mutant(
        "fallback-says-absent",
        "a fallback node reports an unknown key as absent",
        fallback_says_absent,
        test=_SLOPPY_QUORUM + "test_fallback_node_never_reports_an_unknown_key_as_absent",
    ),
    Mutant(
        "changed-copy-removed",
        "hinted handoff removes a concurrent write",
        changed_copy_removed,
        test=_SLOPPY_QUORUM + "test_write_during_hinted_handoff_is_kept",
    ),
    Mutant("handed-to-those-there", "hinted handoff removes records that an owner lacks", handed_to_those_there),
    Mutant(
        "owners-asked-only",
        "tombstone collection asks only the owners",
        owners_asked_only,
        test=_COLLECTION + "test_isolated_fallback_node_does_not_resurrect_a_value",
    ),
]
