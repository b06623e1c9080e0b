"""Whether members can be given up without the loss of writes that CP keyspaces have acknowledged."""

from __future__ import annotations

from kvbus.core.quorum import majority, mask_of
from kvbus.core.topology.document import Document
from kvbus.core.topology.tables import Topology
from kvbus.errors import BadRequest, NoQuorum
from kvbus.ports.mode import Mode

_LARGE_GROUP = 5
"""When a group of so many shrinks, those that lack a committed entry may come to be its majority."""


def refuse_loss(topology: Topology, after: Document, mode: Mode, reachable: int) -> None:
    """See that those who stay under ``after``, and are ``reachable`` (bits), have all that Raft groups have committed.

    Raises:
        BadRequest: that is not sure.
        NoQuorum: nor could this node have it decided.
    """
    lost = topology.living & ~mask_of(after.living())
    if not lost or not (_takes_majority(topology, lost, reachable) or _others_may_lag(topology, after, mode, lost)):
        return
    voters = mask_of(topology.state.voters())
    if (alive := (voters & reachable).bit_count()) < (required := majority(voters)):
        absent = ", ".join(topology.names(voters & ~reachable))
        message = f"a change of the members needs a majority, and {absent} cannot be reached; nothing was changed"
        raise NoQuorum(message, details={"required": required, "alive": alive})
    raise BadRequest(
        "the members that stay may lack writes that CP keyspaces have acknowledged; stop only those that are lost, "
        "start all others, and ask again when these keyspaces answer. To go on without such writes: --force"
    )


def _takes_majority(topology: Topology, lost: int, reachable: int) -> bool:
    """Say whether a majority of a group of the ``lost`` is not there: it may have committed entries by itself."""
    there = topology.living & reachable & ~lost
    groups = map(mask_of, topology.raft_voters)
    return any(group & lost and 2 * (group & ~there).bit_count() > group.bit_count() for group in groups)


def _others_may_lag(topology: Topology, after: Document, mode: Mode, lost: int) -> bool:
    """Say whether entries may be with a witness alone, or with a minority of a large group that shrinks.

    They are not where a member with data leads, and stays or is the only one to go.
    """
    shrinks = len(after.owners[0]) < len(topology.owners[0]) and len(topology.raft_voters[0]) >= _LARGE_GROUP
    if not shrinks and not topology.witnesses:
        return False
    unfit = topology.witnesses | (lost if lost.bit_count() > 1 else 0)
    return bool(mode.status()["groups_without_leader"] or mask_of(list(mode.leaders().values())) & unfit)
