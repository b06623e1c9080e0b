"""Mutants of the rules for lost data. Each breaks one invariant of the table of fates."""

from typing import Any

from kvbus.core.topology.document import Document
from kvbus.core.topology.losses import GroupLoss, Losses, Outcome
from kvbus.identity import loss_monitor, loss_rules
from kvbus.identity.directory import Directory
from kvbus.identity.loss_rules import GroupEvidence
from kvbus_modes.cp.raft.loss_guard import LossGuard
from tests.mutants.planting import Mutant, replace_function, replace_method

_TABLE = "tests/sim/disks/test_lost_data_table.py::test_loss_is_neither_hidden_nor_made_worse"
_COMMANDS = "tests/sim/disks/test_lost_data_table.py::test_no_command_makes_a_loss_worse_in_any_kind_of_cluster"


def late_volume_is_overwritten() -> None:
    """A volume that returns after its group has continued discards the writes that only it has."""

    def check_new_leader(self: LossGuard, group_id: int) -> None:
        group, loss = self._groups[group_id], self._topology.state.losses.groups.get(group_id)
        if loss is not None and 0 < group.log.last_term < loss.term <= group.log.term and group.log.learner_generation:
            group.log.clear()
            group.commit_index = 0

    replace_method(LossGuard, "check_new_leader", check_new_leader)


def volume_ends_the_loss() -> None:
    """A lost group continues as soon as an owner has data again."""
    original = GroupEvidence._outcome

    def outcome(self: GroupEvidence, previous: GroupLoss | None, kept: tuple[int, int]) -> Outcome | None:
        is_back = previous is not None and previous.outcome is Outcome.LOST and kept > previous.position
        return Outcome.RETURNED if is_back else original(self, previous, kept)

    replace_method(GroupEvidence, "_outcome", outcome)


def reads_do_not_await_the_record() -> None:
    """Emptied AP replicas answer reads as soon as they have rebuilt each other."""
    replace_method(Directory, "may_end_rebuild", lambda self: True)


def minority_is_not_degraded() -> None:
    """An AP partition counts as lost only with all of its replicas."""
    replace_method(Losses, "lost_partitions", property(lambda self: self.partitions))


def minority_needs_no_consent() -> None:
    """A group continues from a minority as if it had no keyspace."""
    original = GroupEvidence.decide

    def decide(*given: Any, has_keyspaces: bool) -> GroupLoss | None:
        return original(*given, has_keyspaces=False)

    replace_method(GroupEvidence, "decide", decide)


def revisions_are_not_raised() -> None:
    """A group continues from a minority with the revisions that it had."""
    original = loss_rules.record

    def record(document: Document, losses: Losses, raised: object) -> Document:
        return original(document, losses, [])

    replace_function(original, record)


def loss_is_not_logged() -> None:
    """The nodes log no loss."""
    replace_function(loss_monitor.trace_losses, lambda before, after, out: None)


MUTANTS = [
    Mutant(
        "late-volume-is-overwritten", "the last copy of a write is discarded", late_volume_is_overwritten,
        test="tests/sim/disks/test_lost_data.py::test_volume_from_before_two_losses_keeps_its_writes",
    ),
    Mutant(
        "volume-ends-the-loss", "a group resumes from an older snapshot", volume_ends_the_loss,
        test=f"{_TABLE}[owners-empty-empty-empty-snapshots]",
    ),
    Mutant(
        "reads-do-not-await-the-record", "lost AP keys are reported as absent", reads_do_not_await_the_record,
        test=f"{_COMMANDS}[mixed-empty-empty-empty-outage-snapshots]",
    ),
    Mutant(
        "minority-is-not-degraded", "a minority reports missed writes as absent", minority_is_not_degraded,
        test=f"{_COMMANDS}[mixed-behind-empty-empty-nothing-snapshots]",
    ),
    Mutant(
        "minority-needs-no-consent", "lost keys are reported as absent", minority_needs_no_consent,
        test=f"{_TABLE}[owners-behind-empty-empty-accept]",
    ),
    Mutant(
        "revisions-are-not-raised", "a fencing token is issued twice", revisions_are_not_raised,
        test=f"{_TABLE}[owners-behind-empty-empty-accept]",
    ),
    Mutant(
        "loss-is-not-logged", "the cluster does not report lost writes", loss_is_not_logged,
        test=f"{_TABLE}[owners-behind-empty-empty-accept]",
    ),
]  # fmt: skip
