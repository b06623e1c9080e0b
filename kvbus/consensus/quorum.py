"""Raft quorums in the presence of learners.

A *learner* is a replica that may have lost votes and entries, because its data directory is new, emptied or restored
from an older copy. A quorum is either a majority of the members that consists only of voters, or all members. A new
group can therefore bootstrap, but emptied replicas cannot decide anything while the others are unavailable. If
they are a majority, they also wait for a decision (see :mod:`kvbus.identity.loss_rules`).

A member whose log contradicts the group's *abstains*: it stays apart until the operator empties it. It then has nothing
to contribute, so "all members" already leaves it out, provided that the others are a majority.
"""

from collections.abc import Sequence


def quorum_value[Number: (int, float)](
    values: Sequence[Number], learners: Sequence[bool], abstainers: Sequence[int] = ()
) -> Number:
    """Return the highest value that a quorum has reached.

    ``values`` and ``learners`` have one item per member, but ``learners`` may be empty if all members are voters.
    ``abstainers`` lists the positions of the members that abstain.
    """
    majority_offset = len(values) // 2
    if True not in learners:
        return sorted(values)[~majority_offset]
    voters = sorted((value for value, is_learner in zip(values, learners, strict=True) if not is_learner), reverse=True)
    others = [value for position, value in enumerate(values) if position not in abstainers]
    on_all_members = min(others if len(others) > majority_offset else values)
    return max(on_all_members, voters[majority_offset]) if len(voters) > majority_offset else on_all_members


class VoteTally:
    """The votes that a candidate has received in an election, or in a pre-vote, which changes no terms."""

    def __init__(self, member_count: int) -> None:
        self._member_count = member_count
        # Maps each member that granted its vote to whether that member is a learner.
        self._granted: dict[int, bool] = {}

    def add_vote(self, member: int, is_learner: bool, abstainers: Sequence[int] = ()) -> bool:
        """Count a member's vote, and return whether the candidate has a quorum while ``abstainers`` abstain."""
        self._granted[member] = is_learner
        voters = sum(not each for each in self._granted.values())
        has_all = len({*self._granted, *abstainers}) == self._member_count
        return 2 * (len(self._granted) if has_all else voters) > self._member_count

    def has_granted(self, member: int) -> bool:
        return member in self._granted
