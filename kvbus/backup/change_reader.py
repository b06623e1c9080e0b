"""Reads a keyspace's history from the leaders of its Raft groups. Source: ADMIN_PROTOCOL.md, "Archiving changes"."""

from collections.abc import Sequence
from typing import NamedTuple

from kvbus.backup.steps import AdminRequest, Parallel, Procedure, Reply, single
from kvbus.core.backup.changes import Position, Positions, position_rows
from kvbus.errors import ClientError, HistoryLost

_DEADLINE_MS = 3000


class GroupChanges(NamedTuple):
    """The next changes of one Raft group.

    Attributes:
        page: An encoded :class:`kvbus.core.backup.changes.ChangePage`, or nothing if there are no changes.
        position: The position after these changes.
        has_more: Whether the size limit of the reply has left changes out.
        time_ms: The leader's time before it read the changes, or 0 if a majority has not confirmed that time.
    """

    page: bytes
    position: Position
    has_more: bool
    time_ms: int

    @property
    def mark_ms(self) -> int:
        """A time before which all acknowledged writes are at or below ``position``, or 0 if none is known."""
        return 0 if self.has_more else self.time_ms


def read_changes(
    keyspace: str, origin: Sequence[int], after: Positions, nodes: Sequence[str], archived_ms: int = 0
) -> Procedure[dict[int, GroupChanges]]:
    """Ask each of ``nodes`` once for the changes of the groups that it leads. Groups without a leader are omitted.

    Args:
        keyspace: The keyspace's name.
        origin: The keyspace's number and its ``rev_base``.
        after: The positions to read from. A group without one returns its current position and no changes.
        nodes: The names of the members to ask.
        archived_ms: The time that the nodes show in their metric of the archive, or 0 to leave it unchanged.

    Raises:
        HistoryLost: The history no longer continues at a position.
    """
    fields = {"ks": keyspace, "origin": [*origin], "after": position_rows(after), "archived_ms": archived_ms}
    requests = [single(AdminRequest(node, "changes", fields, _DEADLINE_MS)) for node in nodes]
    replies: list[Reply | ClientError] = yield Parallel(requests)
    changes: dict[int, GroupChanges] = {}
    for reply in replies:
        if isinstance(reply, HistoryLost):
            raise reply
        if isinstance(reply, ClientError):
            continue
        for group, *position, has_more, page in reply["changes"]:
            # If a group has changed its leader, both leaders may have answered. Each answer is valid.
            changes[group] = GroupChanges(page, Position(*position), has_more, reply["time_ms"])
    return changes
