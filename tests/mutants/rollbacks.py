"""Mutants of the rules that notice a node which has gone back in time."""

from kvbus.consensus.group import Group
from kvbus.consensus.log import GroupLog
from kvbus.core import lineage
from kvbus.core.topology import changes
from kvbus.core.types import Position
from kvbus.identity.handshake import INCARNATION_SECONDS, MAX_INCARNATIONS_AHEAD, Handshake
from kvbus.identity.node_file import IdentityFile
from kvbus.identity.rollback_detector import RollbackDetector
from kvbus.node.backup import adoption
from kvbus.torture.plan import SWARM
from kvbus_storage.log import format as log_format
from tests.mutants.planting import Mutant, replace_constant, replace_function, replace_method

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


def image_records_are_kept() -> None:
    """The rebuild of a rolled-back node discards nothing."""
    replace_method(RollbackDetector, "restored_at_ms", lambda self: 0)


def lineages_share_ids() -> None:
    """An adopted node keeps its ids, and accepts the nodes of any lineage."""
    replace_function(adoption.translate_id, lambda node_id, source, target: node_id)
    replace_method(Handshake, "_is_other_lineage", lambda self, hello: False)


def only_epochs_are_compared() -> None:
    """A node accepts a late volume, and takes its document if that has a higher epoch."""
    replace_function(lineage.supersedes, lambda offered, known, own: offered.epoch > known.epoch)
    replace_method(Handshake, "_refuse_late_adoption", lambda self, hello: None)
    replace_constant(changes, "_YEAR_2025_SECONDS", 1 << 40)


def unseen_starts_are_ignored() -> None:
    """A rebuilt node continues directly above the incarnation that its peers have seen."""
    original = IdentityFile.start

    def start(self, cluster, name, layout, wall_ms, *arguments, **options):
        if (stored := self.read()) is not None and stored.min_incarnation and not stored.copy_of:
            wall_ms -= MAX_INCARNATIONS_AHEAD * INCARNATION_SECONDS * 1000
        return original(self, cluster, name, layout, wall_ms, *arguments, **options)

    replace_method(IdentityFile, "start", start)


def clone_is_accepted() -> None:
    """A node accepts a second process of a member to which it has a link."""
    replace_method(Handshake, "_is_second_process", lambda *arguments: False)


def diverged_member_is_awaited() -> None:
    """Learners wait for a member that stays apart."""
    replace_method(Group, "set_abstainers", lambda *arguments: None)


MUTANTS = [
    Mutant(
        "rebuild-keeps-image", "a rolled-back node brings deleted keys back", image_records_are_kept,
        by=("durable",), theme=SWARM,
    ),
    Mutant(
        "adopted-accepts-original", "an adopted cluster links to its original", lineages_share_ids,
        by=("restored",), theme=SWARM,
    ),
    Mutant(
        "earlier-lineage-wins", "a late volume rewinds an adopted cluster", only_epochs_are_compared,
        by=("restored",), theme=SWARM,
    ),
    Mutant(
        "incarnation-is-reused", "a rebuilt node reuses an incarnation", unseen_starts_are_ignored,
        by=("restored",), theme=SWARM,
    ),
    Mutant(
        "clone-is-accepted", "a clone displaces a running member", clone_is_accepted,
        test="tests/unit/identity/test_handshake_rules.py::test_second_process_of_a_linked_member_is_refused",
    ),
    Mutant(
        "diverged-is-awaited", "a diverged node takes the majority down", diverged_member_is_awaited,
        test="tests/sim/disks/test_adoption.py::test_two_nodes_serve_if_the_newest_image_boots_late_without_adoption",
    ),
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
