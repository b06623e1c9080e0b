"""The safeguards of a change that a sole voter decides, as in a cluster of two.

A sole voter is a majority by itself. A change that only its disk holds would be lost with that disk, although the other
owner still has the data that the change concerns. A dropped keyspace would return, for example.
"""

from collections.abc import Callable, Mapping

from kvbus.core.links import Links
from kvbus.core.quorum import mask_of
from kvbus.core.topology.document import Document
from kvbus.core.types import NodeIndex
from kvbus.errors import ClientError, NoQuorum, RequestTimeout


class SoleVoterGuard:
    """The state of one requested change. It matters only if this node is the only voter, and not the only owner."""

    def __init__(self, change: Callable[[Document], Document | None], links: Links, deadline: float) -> None:
        self._change, self._links = change, links
        self.deadline = deadline
        # The members of which one must store the change before it is confirmed.
        self._owners: list[NodeIndex] = []
        self._is_proposed = False

    def apply(self, document: Document) -> Document | None:
        """Return the changed document.

        Raises:
            NoQuorum: No other owner is reachable, and the change has not been proposed yet.
        """
        after = self._change(document)
        if after is document and self._is_proposed:
            return after
        self._owners = self._other_owners(document) if document.voters() == [self._links.me] else []
        if self._owners and not self._is_proposed and not mask_of(self._owners) & self._links.reachable():
            names = self._names(document)
            raise NoQuorum(
                f"a second member must store the change, and {names} cannot be reached; nothing was changed; start "
                f"it, or force-remove it with: kvbus leave {names} --lost",
                details={"required": 2, "alive": 1},
            )
        self._is_proposed |= after is not None and after is not document
        return after

    def outcome(
        self, decided: Document, peer_epochs: Mapping[NodeIndex, int], now: float
    ) -> Document | ClientError | None:
        """Return the reply to the request, or None while it must wait. ``peer_epochs`` are the peers' documents."""
        if not self._owners or any(peer_epochs.get(node, 0) >= decided.epoch for node in self._owners):
            return decided
        if now < self.deadline:
            return None
        return RequestTimeout(
            f"the change is in effect, but {self._names(decided)} has not stored it, so it would be lost with this "
            "node's disk; check that member with kvbus status",
            details={"cause": "deadline"},
        )

    def _other_owners(self, document: Document) -> list[NodeIndex]:
        owners = mask_of([node for row in document.owners for node in row])
        return [node for node in document.current_members() if node != self._links.me and owners >> node & 1]

    def _names(self, document: Document) -> str:
        return ",".join(document.entries[node].member.name for node in self._owners)
