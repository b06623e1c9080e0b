"""Every combination of voters, learners and abstainers has exactly the quorums that the definition gives."""

from itertools import combinations, product

import pytest

from kvbus.consensus.quorum import VoteTally, quorum_value

VOTER, LEARNER, ABSTAINER = "voter", "learner", "abstainer"


def groups(size):
    """Yield the role of each member, and each set of members that can respond. An abstainer never responds."""
    for roles in product((VOTER, LEARNER, ABSTAINER), repeat=size):
        active = [member for member, role in enumerate(roles) if role != ABSTAINER]
        for count in range(len(active) + 1):
            yield from ((roles, responders) for responders in combinations(active, count))


def is_quorum(roles, responders):
    voters = [member for member in responders if roles[member] == VOTER]
    has_everyone = len(responders) + roles.count(ABSTAINER) == len(roles)
    return 2 * len(voters) > len(roles) or (has_everyone and 2 * len(responders) > len(roles))


def abstainers_of(roles):
    return [member for member, role in enumerate(roles) if role == ABSTAINER]


@pytest.mark.parametrize("size", range(1, 6))
def test_index_is_committed_by_a_majority_of_voters_or_by_all_members_that_take_part(size):
    for roles, responders in groups(size):
        indexes = [int(member in responders) for member in range(size)]
        committed = quorum_value(indexes, [role != VOTER for role in roles], abstainers_of(roles))
        assert committed == is_quorum(roles, responders), (roles, responders)


@pytest.mark.parametrize("size", range(1, 6))
def test_election_is_won_with_a_majority_of_voters_or_with_all_members_that_take_part(size):
    for roles, responders in groups(size):
        tally = VoteTally(size)
        wins = [tally.add_vote(member, roles[member] != VOTER, abstainers_of(roles)) for member in responders]
        assert any(wins) == is_quorum(roles, responders), (roles, responders)
