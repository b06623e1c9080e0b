"""Applies the topology's decisions about lost data (see :mod:`kvbus.identity.loss_rules`) to this node's replicas.

A group that continues after a loss does so in a term above all earlier ones. A volume that returns later can therefore
detect that its log predates the loss. If that log has writes that the group lacks, they may be the last
copy. The node then stays apart like any other diverged node, instead of accepting a snapshot.
"""

from collections.abc import Mapping
from contextlib import suppress

from kvbus.consensus.group import Group
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import Output
from kvbus.core.remains import Remains
from kvbus.core.tick import Effects
from kvbus.core.topology.losses import GroupLoss, Outcome
from kvbus.errors import DivergenceError, ReadOnly
from kvbus.ports.mode import ModeContext


class LossGuard:
    """Keeps the replicas in ``groups`` from starting again, or from being overwritten, after a loss."""

    def __init__(self, context: ModeContext, groups: Mapping[int, Group]) -> None:
        self._context, self._topology, self._groups = context, context.topology, groups

    def remains(self) -> dict[int, Remains]:
        """See :class:`kvbus.core.remains.ReportsRemains`."""
        owners = self._topology.raft_owners
        return {
            group_id: self._remains_of(group.log)
            for group_id, group in self._groups.items()
            if group.leader not in owners[group_id]
        }

    def _remains_of(self, log: GroupLog) -> Remains:
        # A replica that has come from another node, and is still a learner, has not inherited that node's entries. In
        # a copied directory, however, every replica is a learner.
        has_lost = log.has_moved_here and not self._context.is_copy
        is_learner, first_index = log.learner_generation > 0, log.first_available_index
        return Remains(is_learner, has_lost, self._has_data(log), log.term, log.last_term, log.last_index, first_index)

    def _has_data(self, log: GroupLog) -> bool:
        has_records = not self._topology.witnesses >> self._context.me & 1 and log.first_index - 1 <= log.applied_index
        return has_records and max(log.last_index, log.applied_index) > 0

    def may_vote(self, group_id: int) -> bool:
        """Return whether a replica may campaign and vote."""
        log, loss = self._groups[group_id].log, self._topology.state.losses.groups.get(group_id)
        if loss is not None and (log.term < loss.term or self._must_discard(log, loss)):
            return False
        return self._context.directory.may_vote(group_id, self._remains_of(log))

    def poll(self, now: float, output: Output, out: Effects) -> None:
        """Bring the replicas into line with the decisions. On a full disk, the next poll tries again."""
        for group_id, loss in self._topology.state.losses.groups.items():
            if (group := self._groups.get(group_id)) is None:
                continue
            with suppress(ReadOnly):
                if group.log.term < loss.term:
                    group.skip_to_term(loss.term, now, output)
                if self._must_discard(group.log, loss):
                    group.discard_log(now, output)
                    out.trace("witness_log_discarded", group=group_id)

    def _must_discard(self, log: GroupLog, loss: GroupLoss) -> bool:
        """Return whether a replica without data would win every election with entries whose loss was accepted."""
        is_ahead = loss.position < (log.last_term, log.last_index) and log.last_term < loss.term
        return loss.outcome is Outcome.ACCEPTED and is_ahead and not self._has_data(log)

    def check_new_leader(self, group_id: int) -> None:
        """Prepare a replica for a leader of its current term.

        Raises:
            DivergenceError: The replica has writes without which the group has continued.
            ReadOnly: The disk is full.
        """
        group, loss = self._groups[group_id], self._topology.state.losses.groups.get(group_id)
        log = group.log
        if loss is None or not (log.learner_generation and log.is_complete and log.last_term < loss.term <= log.term):
            return
        # Any majority has all committed entries, so a further volume can only add entries that were never committed.
        last = log.applied_index if loss.outcome is Outcome.RETURNED else log.last_index
        kept = next((position for term, position in loss.earlier if log.last_term < term), loss.position)
        if _has_writes_after(log, kept, last):
            raise DivergenceError(f"Raft group {group_id} has continued without writes that this node has")
        if (log.term_at(log.applied_index), log.applied_index) > kept:
            # The replica has applied only the empty entries of later leaders, but Raft cannot take those back.
            log.clear()
            group.commit_index = 0


def _has_writes_after(log: GroupLog, position: tuple[int, int], last: int) -> bool:
    """Return whether an entry up to index ``last`` is later than ``position``, and is or may be a write."""
    for index in range(last, log.first_index - 2, -1):
        if (log.term_at(index), index) <= position:
            return False
        if index < log.first_index or log.entries(index, index) != [b""]:
            return True
    return False
