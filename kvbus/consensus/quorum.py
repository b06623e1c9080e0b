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
    """Return the highest value that a quorum has reached.

    Both arguments have one item per member, but ``learners`` may be empty if all members are voters.
    """
    majority_offset = len(values) // 2
    if True not in learners:
        return sorted(values)[~majority_offset]
    voters = sorted((value for value, is_learner in zip(values, learners, strict=True) if not is_learner), reverse=True)
    on_all_members = min(values)
    return max(on_all_members, voters[majority_offset]) if len(voters) > majority_offset else on_all_members


class VoteTally:
    """The votes that a candidate has received in an election, or in a pre-vote, which changes no terms."""

    def __init__(self, member_count: int) -> None:
        self._member_count = member_count
        # Maps each member that granted its vote to whether that member is a learner.
        self._granted: dict[int, bool] = {}

    def add_vote(self, member: int, is_learner: bool) -> bool:
        """Count a member's vote, and return whether the candidate now has a quorum."""
        self._granted[member] = is_learner
        voters = sum(not each for each in self._granted.values())
        return 2 * voters > self._member_count or len(self._granted) == self._member_count

    def has_granted(self, member: int) -> bool:
        """Return whether the member has granted its vote."""
        return member in self._granted
