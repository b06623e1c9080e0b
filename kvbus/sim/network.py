"""The simulated network: connections between endpoints, and their faults.

A connection behaves like ZeroMQ over TCP. While it is up, messages arrive in order and at most once. Messages are held
while a network partition blocks their direction. During a network partition or while an endpoint is paused, heartbeats
are missed. After ``SILENCE_SECONDS``, the connection is then lost together with all messages in flight. If the network
heals earlier, the held messages arrive late, as after a TCP retransmission.

When a process is killed, its kernel closes its connections. When a machine loses power, its peers are not notified. The
initiator of a lost connection keeps reconnecting while both endpoints exist.

*Rules* add faults that TCP would hide: lost, duplicated and reordered messages.

Endpoints are integers, and a *way* is a directed pair of endpoints. A client can be *seated* beside a node, which puts
it on that node's side of every network partition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import TypeVar

from kvbus.sim.timeline import Timeline

Way = tuple[int, int]
Payload = TypeVar("Payload")

SILENCE_SECONDS = 1.5
"""The heartbeat timeout after which a connection is lost. It matches the real sockets."""
_SILENCE_JITTER_SECONDS = 0.5
_GOODBYE_SECONDS = 0.001
_RECONNECT_SECONDS = (0.02, 0.3)
_RETRANSMIT_SECONDS = (0.2, 0.7)
_DUPLICATE_DELAY_SECONDS = (0.01, 2.0)
"""The upper limits on a duplicate's delay. One of the two is chosen at random for each duplicate.

With the short limit, the duplicate arrives almost at once. With the long limit, it can arrive after the replies to the
original.
"""
_DELAY_SECONDS = 0.0002
_DELAY_SPREAD_SECONDS = 0.0018


@dataclass(frozen=True, slots=True)
class BadLine:
    """The faults of a link in one direction.

    Attributes:
        loss: The probability that a message is dropped, from 0 to 1.
        duplicate: The probability that a message is delivered twice.
        overtake: The probability that later messages may overtake a message.
        delay: The additional latency, in seconds.
        jitter: The maximum random latency on top of ``delay``, in seconds.
        clog: Whether to hold all messages until the network is healed. Heartbeats still pass.
    """

    loss: float = 0.0
    duplicate: float = 0.0
    overtake: float = 0.0
    delay: float = 0.0
    jitter: float = 0.0
    clog: bool = False


class SimConnection:
    """A connection from the initiator ``near`` to ``far``. :meth:`Network.connect` creates it."""

    __slots__ = (
        "far",
        "greet",
        "held",
        "is_up",
        "latest",
        "life",
        "lives",
        "near",
        "on_change",
        "silent_since",
        "trying",
    )

    def __init__(self, near: int, far: int, greet: Callable[[], bool], on_change: Callable[[bool], object]) -> None:
        self.near = near
        self.far = far
        self.greet = greet
        self.on_change = on_change
        # ``is_up`` is True if the initiator may send. A session lasts from one connect to the next loss of the
        # connection. ``life`` identifies the current session, and ``lives`` counts the sessions. Messages of the
        # current session still arrive after their sender has exited.
        self.is_up = False
        self.life: object | None = None
        self.lives = 0
        self.trying = False
        self.silent_since: object | None = None
        self.latest = [0.0, 0.0]
        self.held: list[tuple[bool, Callable[[], object]]] = []


Connection = SimConnection
"""The name of :class:`SimConnection` in version 0.1.0."""


class Network:
    """All connections of a simulated cluster. ``lost_messages`` counts the messages that were dropped."""

    def __init__(self, timeline: Timeline, rng: Random) -> None:
        self._timeline = timeline
        self._rng = rng
        self._connections: dict[Way, SimConnection] = {}
        self._present: dict[int, None] = {}
        self._paused: dict[int, None] = {}
        self._seats: dict[int, int | None] = {}
        self._cut: dict[Way, None] = {}
        self._rules: dict[Way, BadLine] = {}
        self._distances: dict[Way, float] = {}
        self.lost_messages = 0

    def connect(
        self, near: int, far: int, *, greet: Callable[[], bool], on_change: Callable[[bool], object]
    ) -> SimConnection:
        """Open a connection from ``near`` to ``far`` that reconnects automatically.

        ``greet`` is called on each attempt and returns whether the far endpoint accepts the connection. ``on_change``
        is called with True when the connection is established and with False when it is lost.
        """
        connection = self._connections[near, far] = SimConnection(near, far, greet, on_change)
        self._schedule_connect(connection)
        return connection

    def disconnect(self, connection: SimConnection) -> None:
        """Close a connection permanently and drop its messages in flight."""
        connection.is_up, connection.life = False, None
        self._connections.pop((connection.near, connection.far), None)

    def separate(self, ways: Iterable[Way], seconds: float) -> None:
        """Add a permanent latency of ``seconds`` to ``ways``, to model the distance between their endpoints."""
        self._distances.update(dict.fromkeys(ways, seconds))

    def seat(self, end: int, beside: int | None) -> None:
        """Keep the endpoint ``end`` on the same side as the node ``beside`` during any network partition.

        If ``beside`` is None, network partitions do not affect the endpoint.
        """
        self._seats[end] = beside

    def send(self, connection: SimConnection, forth: bool, arrive: Callable[[], object]) -> bool:
        """Send a message from ``near`` to ``far`` if ``forth`` is true, and from ``far`` to ``near`` otherwise.

        Return False if the connection is down. True does not guarantee delivery.
        """
        if not connection.is_up:
            return False
        life = connection.life
        delay = _DELAY_SECONDS + self._rng.random() * _DELAY_SPREAD_SECONDS
        if self._distances:
            delay += self._distances.get(self._way(connection, forth), 0.0)
        if self._rules:
            rule = self._rules.get(self._way(connection, forth))
            if rule is not None:
                return self._send_with_faults(connection, forth, arrive, delay, rule)
        at = max(self._timeline.now + delay, connection.latest[forth])
        connection.latest[forth] = at
        self._timeline.at(at, partial(self._arrive, connection, life, forth, arrive))
        return True

    def appear(self, end: int) -> None:
        """Register a new process at the endpoint ``end``.

        Connections to that endpoint are re-established, and the messages that were in flight on them are dropped.
        """
        self._present[end] = None
        for connection in self._connections_of(end):
            if connection.far == end:
                connection.life, connection.silent_since = None, None
                if connection.is_up:
                    self._lose_soon(connection, _GOODBYE_SECONDS)
            self._schedule_connect(connection)

    def vanish(self, end: int, *, says_goodbye: bool) -> None:
        """Remove the process at the endpoint ``end``.

        If ``says_goodbye`` is false, the peers are not notified and detect the loss only through missed heartbeats.
        """
        self._present.pop(end, None)
        self._paused.pop(end, None)
        for connection in self._connections_of(end):
            if connection.near == end:
                connection.is_up = connection.trying = False
            elif connection.is_up:
                if says_goodbye and not self._is_blocked(connection):
                    self._lose_soon(connection, _GOODBYE_SECONDS)
                else:
                    self._start_heartbeat_timeout(connection)

    def pause(self, end: int) -> None:
        """Mark the process at ``end`` as paused, so that it misses heartbeats."""
        self._paused[end] = None
        for connection in self._connections_of(end):
            self._start_heartbeat_timeout(connection)

    def resume(self, end: int) -> None:
        """Mark the process at ``end`` as running again."""
        self._paused.pop(end, None)
        self._recover(self._connections_of(end))

    def cut(self, ways: Iterable[Way]) -> None:
        """Block all messages along ``ways``."""
        self._cut.update(dict.fromkeys(ways))
        for connection in list(self._connections.values()):
            if self._is_blocked(connection):
                self._start_heartbeat_timeout(connection)

    def heal(self) -> None:
        """Remove all network partitions and message faults."""
        self._cut.clear()
        self._rules.clear()
        self._recover(list(self._connections.values()))

    def rule(self, ways: Iterable[Way], rule: BadLine) -> None:
        """Apply the faults in ``rule`` to the messages along ``ways``."""
        self._rules.update(dict.fromkeys(ways, rule))

    def _connections_of(self, end: int) -> list[SimConnection]:
        return [each for each in self._connections.values() if end in (each.near, each.far)]

    def _way(self, connection: SimConnection, forth: bool) -> Way:
        near = self._seats.get(connection.near, connection.near)
        if near is None:
            return (-1, -1)
        return (near, connection.far) if forth else (connection.far, near)

    def _is_cut(self, connection: SimConnection, forth: bool) -> bool:
        return bool(self._cut) and self._way(connection, forth) in self._cut

    def _is_blocked(self, connection: SimConnection) -> bool:
        return bool(self._cut) and (self._is_cut(connection, True) or self._is_cut(connection, False))

    def _is_broken(self, connection: SimConnection) -> bool:
        ends = (connection.near, connection.far)
        return any(end not in self._present or end in self._paused for end in ends) or self._is_blocked(connection)

    def _send_with_faults(
        self, connection: SimConnection, forth: bool, arrive: Callable[[], object], delay: float, rule: BadLine
    ) -> bool:
        if rule.clog:
            connection.held.append((forth, arrive))
            return True
        rng, life = self._rng, connection.life
        delay += rule.delay + rng.random() * rule.jitter
        if rng.random() < rule.loss:
            self.lost_messages += 1
            return True
        at = max(self._timeline.now + delay, connection.latest[forth])
        if rng.random() < rule.overtake:
            at += rng.random() * 0.02
        else:
            connection.latest[forth] = at
        for _ in range(2 if rng.random() < rule.duplicate else 1):
            self._timeline.at(at, partial(self._arrive, connection, life, forth, arrive))
            at += rng.random() * rng.choice(_DUPLICATE_DELAY_SECONDS)
        return True

    def _arrive(self, connection: SimConnection, life: object, forth: bool, arrive: Callable[[], object]) -> None:
        if connection.life is not life or life is None:
            self.lost_messages += 1
        elif self._cut and self._is_cut(connection, forth):
            connection.held.append((forth, arrive))
        else:
            arrive()

    def _schedule_connect(self, connection: SimConnection) -> None:
        """Schedule a connection attempt if the connection is down and can be established now."""
        if not connection.is_up and not connection.trying and not self._is_broken(connection):
            connection.trying = True
            self._timeline.at(
                self._timeline.now + self._rng.uniform(*_RECONNECT_SECONDS), partial(self._establish, connection)
            )

    def _establish(self, connection: SimConnection) -> None:
        connection.trying = False
        is_kept = self._connections.get((connection.near, connection.far)) is connection
        if not is_kept or connection.is_up or self._is_broken(connection):
            return
        if not connection.greet() or connection.far not in self._present:
            self._schedule_connect(connection)
            return
        connection.is_up, connection.life, connection.silent_since = True, object(), None
        connection.lives += 1
        connection.held.clear()
        connection.on_change(True)

    def _start_heartbeat_timeout(self, connection: SimConnection) -> None:
        if not connection.is_up or connection.silent_since is not None:
            return
        mark = connection.silent_since = object()
        wait = SILENCE_SECONDS + self._rng.random() * _SILENCE_JITTER_SECONDS
        life = connection.life
        self._timeline.at(self._timeline.now + wait, partial(self._miss_heartbeats, connection, life, mark))

    def _miss_heartbeats(self, connection: SimConnection, life: object, mark: object) -> None:
        if connection.silent_since is mark:
            self._lose(connection, life)

    def _lose_soon(self, connection: SimConnection, seconds: float) -> None:
        self._timeline.at(self._timeline.now + seconds, partial(self._lose, connection, connection.life))

    def _lose(self, connection: SimConnection, life: object) -> None:
        if connection.life is not life or not connection.is_up:
            return
        connection.is_up, connection.life, connection.silent_since = False, None, None
        self.lost_messages += len(connection.held)
        connection.held.clear()
        connection.on_change(False)
        self._schedule_connect(connection)

    def _recover(self, connections: list[SimConnection]) -> None:
        for connection in connections:
            if self._is_broken(connection):
                continue
            connection.silent_since = None
            if connection.held:
                held, connection.held = connection.held, []
                at = self._timeline.now + self._rng.uniform(*_RETRANSMIT_SECONDS)
                for forth, arrive in held:
                    connection.latest[forth] = max(connection.latest[forth], at)
                    self._timeline.at(at, partial(self._arrive, connection, connection.life, forth, arrive))
            self._schedule_connect(connection)
