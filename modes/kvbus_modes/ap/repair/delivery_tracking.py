"""Whether the others have received what this node has sent them: an old value may be held up on its way for long.

Frames arrive in order, so the answer to a later request proves it. What a lost link takes with it arrives no more.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from kvbus.core.columns import pack_full_column
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus_modes.ap.repair.anti_entropy_frames import WANTED
from kvbus_modes.ap.repair.background import Ask, Background, Work

_DELIVERY = "delivery"


class Deliveries:
    """``proven_at``: whatever was sent before (monotonic seconds) has arrived or never will."""

    def __init__(self, background: Background, space: int) -> None:
        self._background = background
        # Of any keyspace: the request names one and asks for none of its keys.
        self._space = space
        self._unproven: dict[NodeIndex, None] = {}
        self.proven_at = -inf

    def prove(self, peers: Sequence[NodeIndex], now: float, out: Effects) -> None:
        """Ask all ``peers`` for a sign that they have what was sent so far, unless that is under way."""
        if not peers:
            self.proven_at = now
        elif not self._background.peers(_DELIVERY):
            self._unproven = dict.fromkeys(peers)
            for peer in peers:
                self._background.begin(_DELIVERY, peer, self._ask(peer, now), out, urgent=True)

    def _ask(self, peer: NodeIndex, now: float) -> Work:
        yield Ask(WANTED, self._space, pack_full_column([]))
        self._unproven.pop(peer, None)
        if not self._unproven:
            self.proven_at = now
        return b""
