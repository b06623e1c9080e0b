"""Who counts towards a quorum.

A *learner* is a replica that may have forgotten votes and entries: its directory is new, emptied or an older copy. It
counts only where every member does. So a new group can begin, and replicas that were emptied while the others are away
agree on nothing by themselves.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

_Number = TypeVar("_Number", int, float)


def reached(values: Sequence[_Number], learners: Sequence[bool]) -> _Number:
    """Return the largest value that a quorum has reached; each member has one, and says whether it is a learner."""
    needed = len(values) // 2
    if True not in learners:
        return sorted(values)[~needed]
    voters = sorted((value for value, is_learner in zip(values, learners, strict=True) if not is_learner), reverse=True)
    everywhere = min(values)
    return max(everywhere, voters[needed]) if len(voters) > needed else everywhere


class Ballot:
    """The votes that a candidate has. In a trial (PreVote) they are promises, and nobody's term changes."""

    def __init__(self, members: int, *, is_trial: bool) -> None:
        self.is_trial = is_trial
        self._members = members
        # By short id: whether the member that gave its vote is a learner.
        self._given: dict[int, bool] = {}

    def is_won_with(self, member: int, is_learner: bool) -> bool:
        """Count a member's vote; say whether that makes a quorum."""
        self._given[member] = is_learner
        voters = sum(not each for each in self._given.values())
        return 2 * voters > self._members or len(self._given) == self._members
