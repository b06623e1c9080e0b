"""Mutants of rebalancing."""

from kvbus.consensus.log import GroupLog
from kvbus.core.types import Epoch, NodeIndex
from kvbus_modes.ap.replica.ownership import Ownership
from kvbus_modes.cp.rebalancing import target
from tests.mutants.planting import Mutant, replace_method

_OWNERSHIP = "tests/unit/ap/test_ownership.py"


def taker_counts_at_once() -> None:
    """A target node serves a partition as soon as the topology names it as an owner, even before it has the data."""
    original = Ownership._is_fenced

    def refuses(self: Ownership, partition: int, epoch: int) -> bool:
        lacks, self.pending_takeovers = self.pending_takeovers, dict[int, NodeIndex | None]()
        try:
            return original(self, partition, epoch)
        finally:
            self.pending_takeovers = lacks

    replace_method(Ownership, "_is_fenced", refuses)


def previous_owner_goes_on_counting() -> None:
    """After a move, the source node still responds to coordinators with the old topology, as does the new owner."""
    original = Ownership.apply_topology

    def renew(self: Ownership) -> None:
        original(self)
        self._changed_in_epoch = dict[int, Epoch]()

    replace_method(Ownership, "apply_topology", renew)


def carried_without_vote() -> None:
    """A Raft replica moves to another node without the vote that it cast in its current term."""
    original = target.TransferTarget._store_entries

    def take_entries(
        self: target.TransferTarget, number: int, copy: target.IncomingReplica, payload: bytes, now: float
    ) -> None:
        original(self, number, copy, payload, now)
        if copy.is_final and not copy.has_lost_votes:
            log: GroupLog = copy.log
            log.replace_hard_state(log.term, 0)

    replace_method(target.TransferTarget, "_store_entries", take_entries)


MUTANTS = [
    Mutant(
        "taker-counts-at-once", "a new owner serves a partition before it has the data", taker_counts_at_once,
        test=f"{_OWNERSHIP}::test_target_does_not_count_until_it_has_the_previous_owners_data",
    ),
    Mutant(
        "previous-owner-goes-on-counting", "the previous owner still counts towards quorums",
        previous_owner_goes_on_counting,
        test=f"{_OWNERSHIP}::test_only_unmoved_replicas_count_for_requests_from_before_a_move",
    ),
    Mutant(
        "cp-carried-without-vote", "a moved replica can vote twice in a term", carried_without_vote,
        test="tests/unit/cp/test_rebalancing_target.py::test_moved_replica_participates_once_complete_and_keeps_its_vote",
    ),
]  # fmt: skip
