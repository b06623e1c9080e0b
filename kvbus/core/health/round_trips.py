"""Relative slowness: a node lags if it responds much later than its neighbours in the same data centre.

Nodes judge their peers by this rule, and clients judge their own links. An observer that is busy or has a slow link
itself finds all nodes equally late, and therefore none lagging. Source: PEER_PROTOCOL.md, "Hung peers".
"""

from collections.abc import Callable
from math import inf

from kvbus.core.health.signals import LAG_FACTOR, LAG_SECONDS


class RoundTrips[Node]:
    """The latest and the shortest round trip to each node, in seconds. ``dc_of`` returns a node's data centre."""

    def __init__(self, dc_of: Callable[[Node], object]) -> None:
        self._dc_of = dc_of
        self._latest: dict[Node, float] = {}
        self._shortest: dict[Node, float] = {}

    def record(self, node: Node, seconds: float) -> None:
        self._latest[node], self._shortest[node] = seconds, min(seconds, self._shortest.get(node, inf))

    def forget(self, node: Node) -> None:
        """Record that the connection to ``node`` has ended."""
        self._latest.pop(node, None)
        self._shortest.pop(node, None)

    def latest(self, node: Node) -> float:
        """Return the latest round trip to ``node``, or 0 if there is none."""
        return self._latest.get(node, 0.0)

    def lags(self, node: Node, seconds: float | None = None) -> bool:
        """Return whether a round trip of ``seconds``, by default the latest one, is far too long for ``node``.

        The distance of a data centre is the shortest round trip to any of its nodes. A node without neighbours is
        allowed the delay that all other nodes share.
        """
        if (seconds := self.latest(node) if seconds is None else seconds) < LAG_SECONDS:
            return False
        dc = self._dc_of(node)
        distance = min((each for other, each in self._shortest.items() if self._dc_of(other) == dc), default=inf)
        others = {other: each for other, each in self._latest.items() if other != node}
        if neighbours := sorted(each for other, each in others.items() if self._dc_of(other) == dc):
            usual_delay = neighbours[(len(neighbours) - 1) // 2] - distance
        else:
            # Only the node's own past is known, and a route between data centres can change.
            usual_delay = distance / 2 + min(
                (each - self._shortest[other] for other, each in others.items()), default=inf
            )
        return seconds > distance + LAG_SECONDS + LAG_FACTOR * usual_delay
