"""The table of the wanted leaders of a Raft group that the member 1 leads."""

import pytest

from kvbus.core.health.signals import Impairment
from kvbus_modes.cp.raft.wanted_leader import Choice, Owner, Reach, wanted_leader

GOOD, BAD, BROKEN = Reach.GOOD, Reach.BAD_LINK, Reach.BROKEN_LINK
PROBATION, SLOW, SILENT = Impairment.PROBATION, Impairment.SLOW, Impairment.SILENT
STAYS, RETURNS, BRIDGES = Choice(1), Choice(0), Choice(2, avoids_link=True)

# The leader's reach, then the rank and the reach of the preferred owner 0, the same for the owner 2, and the result.
CASES = {
    "all are healthy": (GOOD, (0, GOOD), (0, GOOD), RETURNS),
    "the peers are too old to report": (GOOD, (0, None), (0, None), RETURNS),
    "the preferred owner is full": (GOOD, (Impairment.FULL, GOOD), (0, GOOD), STAYS),
    "the preferred owner is dead": (BROKEN, (SILENT, None), (0, BROKEN), STAYS),
    "the preferred owner is slow for all": (BAD, (SLOW, GOOD), (0, BAD), STAYS),
    "the preferred owner lacks a link": (GOOD, (0, BROKEN), (0, BROKEN), STAYS),
    "another owner is dead": (BROKEN, (0, BROKEN), (SILENT, None), RETURNS),
    "another owner knows of a bad member": (GOOD, (0, GOOD), (0, BAD), STAYS),
    "a link of the leader is broken": (BROKEN, (SILENT, None), (0, GOOD), BRIDGES),
    "only an owner on probation has all links": (BROKEN, (SILENT, None), (PROBATION, BAD), BRIDGES),
    "only a slow owner has all links": (BROKEN, (SILENT, None), (SLOW, GOOD), STAYS),
    "a link of the leader is bad": (BAD, (PROBATION, BAD), (0, GOOD), BRIDGES),
    "the bad link leads to a crashed member": (BAD, (PROBATION, BAD), (0, Reach.CRASHED_PEER), BRIDGES),
    "another owner knows of a crash": (GOOD, (0, GOOD), (0, Reach.CRASHED_PEER), STAYS),
    "the preferred owner has a bad link too": (BAD, (0, BAD), (PROBATION, BAD), STAYS),
    "only the preferred owner has no bad link": (BAD, (0, GOOD), (0, BAD), Choice(0, avoids_link=True)),
    "a member does not notice its own pauses": (BAD, (PROBATION, GOOD), (0, BAD), STAYS),
}


@pytest.mark.parametrize(("reach", "first", "last", "expected"), CASES.values(), ids=CASES)
def test_wanted_leader(reach, first, last, expected):
    owners = [Owner(0, *first), Owner(1), Owner(2, *last)]
    assert wanted_leader(1, reach, owners, has_bad_voter=reach >= BAD) == expected


@pytest.mark.parametrize(("rank", "expected"), [(0, 2), (PROBATION, 0)])
def test_healthy_owner_in_the_leaders_data_centre_is_preferred(rank, expected):
    owners = [Owner(0), Owner(1), Owner(2, rank, is_in_leader_dc=True)]
    assert wanted_leader(1, GOOD, owners, has_bad_voter=False) == Choice(expected)


@pytest.mark.parametrize(("is_in_leader_dc", "expected"), [(False, RETURNS), (True, STAYS)])
def test_owner_with_a_bad_link_gets_a_group_only_to_bring_it_into_the_leaders_data_centre(is_in_leader_dc, expected):
    owners = [Owner(0, 0, BAD, is_in_leader_dc=True), Owner(1, is_in_leader_dc=is_in_leader_dc), Owner(2, SLOW, BAD)]
    assert wanted_leader(1, BAD, owners, has_bad_voter=True) == expected


def test_bad_link_outside_the_group_does_not_move_its_leader():
    owners = [Owner(1), Owner(0, reach=GOOD), Owner(2, reach=GOOD)]
    assert wanted_leader(1, BROKEN, owners, has_bad_voter=False) == STAYS
