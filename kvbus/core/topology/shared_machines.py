"""The refusal of a placement that needlessly puts several replicas of a partition on one machine.

The placement separates replicas only by rack, and all nodes are in one rack by default. The loss of a machine that runs
several of them could then lose acknowledged writes.
"""

from dataclasses import replace

from kvbus.core.placement.shared_hosts import host_of, shared_partitions
from kvbus.core.topology.changes import with_new_goal
from kvbus.core.topology.document import Document
from kvbus.errors import BadRequest


def find_needless_sharing(document: Document) -> str | None:
    """Describe the replicas that share a host, if they would not do so with one rack for each host."""
    if not (shared := _shared(document)):
        return None
    entries = tuple(
        replace(entry, member=replace(entry.member, rack=host_of(entry.member.client) or entry.member.rack))
        for entry in document.entries
    )
    if _shared(with_new_goal(document, entries)):
        return None
    host = min(shared)
    return (
        f"{shared[host]} of {len(document.goal)} partitions would have several replicas on host {host}, whose failure "
        "could lose acknowledged writes"
    )


def check_new_member(before: Document, after: Document) -> None:
    """Refuse a join with which replicas begin to share a host needlessly. A member may always return.

    Raises:
        BadRequest: The join is refused.
    """
    is_new = len(after.entries) > len(before.entries)
    if is_new and not _shared(before) and (problem := find_needless_sharing(after)):
        raise BadRequest(
            f"{problem}; run the node on another machine, or give each machine its own [node] rack. To change the rack "
            "of a member, rebuild it with [cluster] join"
        )


def _shared(document: Document) -> dict[str, int]:
    return shared_partitions([host_of(entry.member.client) for entry in document.entries], document.goal)
