"""The choice of the member that should lead a Raft group."""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from kvbus.core.health.signals import Impairment
from kvbus.core.types import NodeIndex


class Reach(IntEnum):
    """How well a member reaches the other members. A lower value is better.

    Attributes:
        CRASHED_PEER: A connected member is on probation after a crash, which says nothing about the link.
        BAD_LINK: A connected member is slow, or on probation for another reason.
        BROKEN_LINK: A member is unreachable.
    """

    GOOD = 0
    CRASHED_PEER = 1
    BAD_LINK = 2
    BROKEN_LINK = 3


class Owner(NamedTuple):
    """A member that stores a group's data, as the group's leader sees it.

    Attributes:
        rank: The member's rank for leadership, or ``Impairment.SILENT`` and more if it is unreachable.
        reach: The member's own report, or None if it has made none.
    """

    node: NodeIndex
    rank: int = 0
    reach: Reach | None = None
    is_in_leader_dc: bool = False


class Choice(NamedTuple):
    """The wanted leader. ``avoids_link`` is true if it is wanted because its links are better than the leader's."""

    node: NodeIndex
    avoids_link: bool = False


def wanted_leader(me: NodeIndex, reach: Reach, owners: Sequence[Owner], *, has_bad_voter: bool) -> Choice:
    """Return the member that should lead a group that ``me`` leads.

    Args:
        reach: How well ``me`` reaches the members.
        owners: The group's owners, in the order of preference.
        has_bad_voter: Whether ``me`` has a bad or broken link to a voter of the group.
    """
    if has_bad_voter:
        # A replica receives entries only from its leader. An owner on probation is therefore better than a broken link.
        worst_rank = Impairment.PROBATION if reach is Reach.BROKEN_LINK else 0
        better = [each for each in owners if each.reach is not None and each.reach < reach and each.rank <= worst_rank]
        if better:
            return Choice(min(better, key=lambda each: (each.rank, not each.is_in_leader_dc)).node, avoids_link=True)
    if reach is Reach.GOOD and any(each.reach in (Reach.CRASHED_PEER, Reach.BAD_LINK) for each in owners):
        # Another owner knows of a bad member, which this node may have missed because it has restarted.
        return Choice(me)
    eligible = [each for each in owners if each.reach is not Reach.BROKEN_LINK or reach is Reach.BROKEN_LINK]
    in_leader_dc = [each for each in eligible if each.is_in_leader_dc and not each.rank]
    preferred = next(iter(in_leader_dc or eligible), None)
    if preferred is None or preferred.rank:
        return Choice(me)
    # An owner with a bad link may have handed the group over because that link flaps. Only ``leader_dc`` is worth the
    # risk of returning it.
    is_misplaced = preferred.is_in_leader_dc and all(each.node != me for each in in_leader_dc)
    return Choice(me if preferred.reach is Reach.BAD_LINK and not is_misplaced else preferred.node)
