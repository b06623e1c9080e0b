"""The safeguards of a force-removal that removes the node which proposes it.

The operator switches a removed node off once the command has succeeded. If no remaining member had learned the new
document by then, the remaining members could wait for the removed node's vote forever.
"""

from collections.abc import Callable

from kvbus.core.quorum import mask_of
from kvbus.core.topology.document import Document
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import ClientError, NoQuorum, RequestTimeout

_POLL_SECONDS = 0.25
_MAX_WAIT_SECONDS = 2.0
"""How long the proposal waits for a remaining member to respond."""


class SelfRemoval:
    """The state of one ``kvbus leave --lost`` request that names the node ``me``."""

    def __init__(
        self, remove: Callable[[Document], Document | None], me: NodeIndex, now: float, deadline: float
    ) -> None:
        self._remove, self._me = remove, me
        self._deadline = deadline
        self._reject_at = now + min(_MAX_WAIT_SECONDS, (deadline - now) / 2)
        self._now = now
        # The members that have responded since the request arrived. A link can look up after it broke.
        self._responded: NodeMask = 0
        # The time at which the members are next asked for a response, and at which the timeouts are checked.
        self.poll_at = now

    def poll(self, now: float) -> bool:
        """Note the time, and return whether to ask the members for a response now."""
        self._now = now
        if now < self.poll_at:
            return False
        self.poll_at = now + _POLL_SECONDS
        return True

    def record_response(self, member: NodeIndex) -> None:
        self._responded |= 1 << member

    def apply(self, document: Document) -> Document | None:
        """Return the document without the removed members, or None until a remaining member has responded.

        Raises:
            NoQuorum: No remaining member has responded in time.
        """
        after = self._remove(document)
        if after is None:
            return None
        if (
            after is document
            or not after.entries[self._me].is_gone
            or self._responded & mask_of(after.current_members())
        ):
            return after
        if self._now < self._reject_at:
            return None
        raise NoQuorum(
            f"a remaining member must learn of the removal, and {_names(after)} did not answer; start or reconnect "
            "them, then try again; nothing was changed",
            details={"required": 1, "alive": 0},
        )

    def outcome(self, decided: Document, *, is_acknowledged: bool) -> Document | ClientError | None:
        """Return the reply to the request, or None while the reply must wait.

        ``is_acknowledged`` is True if a remaining member has shown that it has the document ``decided``.
        """
        if is_acknowledged or not decided.entries[self._me].is_gone:
            return decided
        if self._now < self._deadline:
            return None
        return RequestTimeout(
            f"this node has removed itself, but {_names(decided)} may not know that yet; keep this node running until "
            "kvbus status on a remaining member no longer lists it",
            details={"cause": "deadline"},
        )


def _names(document: Document) -> str:
    return ", ".join(document.entries[node].member.name for node in document.current_members())
