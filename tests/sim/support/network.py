"""Simulated links between nodes. Messages arrive in order and at most once, and tests can inject faults."""

from collections.abc import Callable
from functools import partial
from random import Random

from kvbus.core.tick import Tick
from kvbus.core.types import NodeIndex
from kvbus.sim.timeline import Timeline

Deliver = Callable[[int, Callable[[Tick], object]], None]
Way = tuple[int, int]


class Network:
    """A network that delivers peer messages with a random delay in the range ``delay_seconds``.

    ``loss`` is the probability that a message is dropped. A way is a pair of sender and receiver. The ways in ``cut``
    drop all messages while the link stays up, and ``slow`` adds seconds of delay to a way. ``tap`` is called for every
    message that is sent.
    """

    def __init__(self, timeline: Timeline, rng: Random, deliver: Deliver) -> None:
        self.loss = 0.0
        self.delay_seconds = (0.0002, 0.003)
        self.cut: dict[Way, None] = {}
        self.slow: dict[Way, float] = {}
        self.tap: Callable[[Way, list[bytes]], object] = lambda way, frames: None
        self._timeline = timeline
        self._rng = rng
        self._deliver = deliver
        self._links: dict[Way, object] = {}
        self._latest: dict[Way, float] = {}

    def set_link(self, i: int, j: int, is_up: bool, *, back_after: float = 0.0) -> None:
        """Bring the link between two nodes up or down, and drop the messages in flight on it.

        The direction from ``j`` to ``i`` changes ``back_after`` seconds later.
        """
        self._set_way(i, j, is_up)
        if back_after:
            self._timeline.at(self._timeline.now + back_after, lambda: self._set_way(j, i, is_up))
        else:
            self._set_way(j, i, is_up)

    def _set_way(self, near: int, far: int, is_up: bool) -> None:
        self._links[near, far] = object() if is_up else None
        self._deliver(near, lambda tick: tick.links.append((NodeIndex(far), is_up)))

    def post(self, way: Way, frames: list[bytes]) -> None:
        """Send one multipart message. The sender does not learn whether it arrives."""
        self.tap(way, frames)
        arrived = [(NodeIndex(way[0]), frame) for frame in frames]
        self._carry(way, lambda tick: tick.frames.extend(arrived))

    def publish(self, way: Way, frame: bytes) -> None:
        """Send one gossip digest, which is subject to the same faults as other messages."""
        self._carry(way, lambda tick: tick.gossip.append(frame))

    def _carry(self, way: Way, fill: Callable[[Tick], object]) -> None:
        link = self._links.get(way)
        if link is None or way in self.cut or self._rng.random() < self.loss:
            return
        delay = self._rng.uniform(*self.delay_seconds) + self.slow.get(way, 0.0)
        self._latest[way] = max(self._timeline.now + delay, self._latest.get(way, 0.0))
        take = partial(self._deliver, way[1], fill)
        self._timeline.at(self._latest[way], lambda: take() if self._links[way] is link else None)

    def silence(self, i: int, *others: int) -> None:
        """Drop all messages between ``i`` and ``others`` in both directions, but leave the links up."""
        for j in others:
            self.cut |= {(i, j): None, (j, i): None}
