"""Confirmation that peers have received all frames sent so far.

Tombstone collection and clock pruning need this, because a frame with an old value can stay in flight for a long time.

Frames arrive in order, so the response to a later request confirms all earlier frames. Frames that were in flight on a
lost link never arrive.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from kvbus.core.columns import pack_full_column
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus_modes.ap.repair.anti_entropy_frames import WANTED
from kvbus_modes.ap.repair.background import BackgroundTasks, PeerRequest, Work


class DeliveryTracker:
    """Tracks ``proven_at``, in monotonic seconds. Every frame sent before that time has either arrived or been lost."""

    def __init__(self, background: BackgroundTasks, space: int, task: str) -> None:
        # Each tracker names its tasks differently, so that a busy tracker does not keep another from starting.
        self._task = task
        self._background = background
        # Any keyspace will do, because the request must name one but asks for no keys.
        self._space = space
        self._unproven: dict[NodeIndex, None] = {}
        self.proven_at = -inf

    def confirm(self, peers: Sequence[NodeIndex], now: float, out: Effects) -> None:
        """Ask all ``peers`` to confirm the frames sent so far, unless a confirmation is already in progress."""
        if not peers:
            self.proven_at = now
        elif not self._background.peers(self._task):
            self._unproven = dict.fromkeys(peers)
            for peer in peers:
                self._background.begin(self._task, peer, self._ask(peer, now), out, urgent=True)

    def _ask(self, peer: NodeIndex, now: float) -> Work:
        yield PeerRequest(WANTED, self._space, pack_full_column([]))
        self._unproven.pop(peer, None)
        if not self._unproven:
            self.proven_at = now
        return b""
