"""The node's interface to the relay of watch requests. :mod:`kvbus.wire.watch_relay` implements it."""

from __future__ import annotations

from typing import Protocol

from kvbus.core.request import NodeRequest
from kvbus.core.tick import Effects, Tick

RELAYED_REQUEST = b"\x3e"
RELAYED_REPLY = b"\x3f"
RELAY_KINDS = frozenset((RELAYED_REQUEST, RELAYED_REPLY))
"""The first bytes of the relay's peer frames."""


class Relay(Protocol):
    """Carries a client's watch requests to a member that the client cannot reach, and carries the replies back."""

    is_active: bool
    """Whether a relayed request is in flight, in which case every step must end with :meth:`finish_step`."""

    def forward(self, request: NodeRequest, now: float, out: Effects) -> None:
        """Send a client's request to the member that its field ``member`` names.

        Raises:
            ClientError: The member is unknown, is not connected or runs an older version, or the relay is full.
        """
        ...

    def receive(self, tick: Tick, out: Effects) -> None:
        """Remove the relay's frames from ``tick``. Add their requests to ``tick`` and their replies to ``out``."""
        ...

    def finish_step(self, tick: Tick, out: Effects) -> None:
        """Turn the replies to relayed requests into peer frames, and fail the requests whose reply cannot arrive."""
        ...
