"""Mutants of the rules that notice a node which has gone back in time."""

from __future__ import annotations

from kvbus.cluster.rollback_detector import Position, RollbackDetector
from kvbus.consensus.group import Group
from kvbus.consensus.log import GroupLog
from kvbus_storage.log import format as log_format
from tests.mutants.planting import Mutant, replace_function, replace_method

_TESTS = "tests/sim/disks/test_rollbacks.py"


def lsn_is_ignored() -> None:
    """A node compares only the start that a peer has seen."""
    original = RollbackDetector.check
    replace_method(RollbackDetector, "check", lambda self, peer, seen: original(self, peer, seen._replace(lsn=0)))


def start_id_is_ignored() -> None:
    """A node takes any start with a known incarnation for its own."""
    original = RollbackDetector.check

    def check(self: RollbackDetector, peer: str, seen: Position) -> bool:
        same = (start.start_id for start in self.starts if start.incarnation == seen.incarnation)
        return original(self, peer, seen._replace(start_id=next(same, seen.start_id)))

    replace_method(RollbackDetector, "check", check)


def votes_are_never_lost() -> None:
    """A corrupt record at the end of the log never makes the replicas learners."""
    replace_function(log_format.may_hold_raft_records, lambda *arguments: False)


def lease_needs_no_peers() -> None:
    """A node continues its saved epoch lease before its peers have confirmed its history."""
    replace_method(RollbackDetector, "is_confirmed_by", lambda *arguments: True)


def contents_are_not_compared() -> None:
    """A follower compares only the terms of entries."""
    original = GroupLog.check_leader_entry
    replace_method(GroupLog, "check_leader_entry", lambda self, *arguments: original(self, *arguments[:3]))


def first_majority_elects() -> None:
    """A replica that has just started does not wait for the member with the newest log."""
    replace_method(Group, "_has_all_connected_votes", lambda self: True)


MUTANTS = [
    Mutant(
        "rollback-ignores-lsn", "an image of a running node goes unnoticed", lsn_is_ignored,
        test=f"{_TESTS}::test_sample_of_the_matrix",
    ),
    Mutant(
        "rollback-ignores-start-id", "an image of a stopped node goes unnoticed", start_id_is_ignored,
        test=f"{_TESTS}::test_start_without_writes_is_enough_to_reveal_an_image",
    ),
    Mutant(
        "log-never-loses-votes", "a node votes without an acknowledged entry", votes_are_never_lost,
        test=f"{_TESTS}::test_sample_of_the_matrix",
    ),
    Mutant(
        "lease-needs-no-peers", "a rolled-back node reuses version numbers", lease_needs_no_peers,
        test=f"{_TESTS}::test_rolled_back_node_reuses_no_version_number_before_it_learns_of_the_rollback",
    ),
    Mutant(
        "contents-not-compared", "two leaders of one term go unnoticed", contents_are_not_compared,
        test=f"{_TESTS}::test_node_with_the_only_good_data_stops_and_its_data_can_be_saved",
    ),
    Mutant(
        "first-majority-elects", "older images outvote the newest one", first_majority_elects,
        test=f"{_TESTS}::test_cluster_starts_from_images_of_different_ages",
    ),
]  # fmt: skip
