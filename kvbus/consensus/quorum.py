"""Raft quorums in the presence of learners.

A *learner* is a replica that may have lost votes and entries, because its data directory is new, emptied or restored
from an older copy. A quorum is either a majority of the members that consists only of voters, or all members. A new
group can therefore bootstrap, but emptied replicas cannot decide anything while the others are unavailable.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

_Number = TypeVar("_Number", int, float)


def quorum_value(values: Sequence[_Number], learners: Sequence[bool]) -> _Number:
    """Return the highest value that a quorum has reached. Both arguments have one item per member."""
    needed = len(values) // 2
    if True not in learners:
        return sorted(values)[~needed]
    voters = sorted((value for value, is_learner in zip(values, learners, strict=True) if not is_learner), reverse=True)
    everywhere = min(values)
    return max(everywhere, voters[needed]) if len(voters) > needed else everywhere


class VoteTally:
    """The votes that a candidate has received in an election, or in a pre-vote, which changes no terms."""

    def __init__(self, members: int, *, is_trial: bool) -> None:
        self.is_trial = is_trial
        self._members = members
        # Maps each member that granted its vote to whether that member is a learner.
        self._given: dict[int, bool] = {}

    def add_vote(self, member: int, is_learner: bool) -> bool:
        """Count a member's vote, and return whether the candidate now has a quorum."""
        self._given[member] = is_learner
        voters = sum(not each for each in self._given.values())
        return 2 * voters > self._members or len(self._given) == self._members
