"""The frames that arrive from a peer before this node's own link to that peer is up.

Each direction of a link has its own connection, and the two do not come up at the same time. A response that is sent in
between would be dropped, and the peer would wait for it until its deadline.
"""

from kvbus.cluster.clock import CLOCK_FRAME_KINDS
from kvbus.core.links import Links
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import NodeIndex

_HOLD_SECONDS = 0.5
"""The longest wait for the link. A firewall may block it permanently, and the peer's writes are useful even then."""


class EarlyFrames:
    """Delays a peer's frames until this node can respond to them.

    Attributes:
        held: For each peer that has just connected, the end of the wait and the frames that have arrived.
    """

    def __init__(self, links: Links) -> None:
        self._links = links
        self.held: dict[NodeIndex, tuple[float, list[bytes]]] = {}

    def record_connection(self, peer: NodeIndex, now: float) -> None:
        self.held.setdefault(peer, (now + _HOLD_SECONDS, []))

    def step(self, tick: Tick, out: Effects) -> Tick:
        """Return ``tick`` without the frames that must wait, and with those whose wait has ended."""
        connected, frames = self._links.connected(), list[tuple[NodeIndex, bytes]]()
        for peer, (until, held) in list(self.held.items()):
            if connected >> peer & 1 or tick.now >= until:
                frames += [(peer, frame) for frame in held]
                del self.held[peer]
            else:
                out.wake(until)
        for peer, frame in tick.frames:
            # A delay in one direction would distort the comparison of the clocks.
            if peer in self.held and frame[:1] not in CLOCK_FRAME_KINDS:
                self.held[peer][1].append(frame)
            else:
                frames.append((peer, frame))
        return tick.replace(frames=frames)
