"""The connection state of each node, and the choice of the node for a request."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from math import inf


class LinkState(Enum):
    """The state of a connection. A ``CONNECTED`` connection becomes ``UP`` when the node's identity is verified."""

    CONNECTING = auto()
    CONNECTED = auto()
    UP = auto()
    DOWN = auto()


class NodeLinks:
    """The state of each node's connection, by address, in the order in which the addresses were given.

    ``changed`` signals to the I/O layer that addresses were added or removed, so it must open or close connections.

    Attributes:
        any_up: Whether any node is reachable.
        choices: The node that was chosen for each replica set. Every change that can affect a choice clears this cache.
        faulty: The nodes that are connected but hung or isolated, which are used only as a last resort.
    """

    def __init__(self, seeds: Sequence[str]) -> None:
        self._seeds = tuple(seeds)
        self._states = dict.fromkeys(seeds, LinkState.CONNECTING)
        # The time until which each node is avoided. It is inf while the node is stopping.
        self._avoided: dict[str, float] = {}
        self._unresponsive: dict[str, None] = {}
        self.faulty: tuple[str, ...] = ()
        self.any_up = False
        self.choices: dict[int, str] = {}
        self._avoids_until = 0.0
        self.changed = True
        # The reason why each address has no usable connection.
        self.failures: dict[str, str] = {}
        # The nodes that need a new connection, because the current one uses outdated credentials.
        self.outdated: dict[str, None] = {}
        # The local nodes, which are preferred. An empty set means no preference.
        self.local: frozenset[str] = frozenset()
        # The nodes at which authentication failed.
        self._unauthorized: dict[str, None] = {}

    @property
    def addresses(self) -> list[str]:
        """The addresses to which the client should be connected."""
        return list(self._states)

    @property
    def all_unauthorized(self) -> bool:
        """Whether authentication failed at every node, so that waiting is pointless."""
        return len(self._unauthorized) == len(self._states)

    def is_up(self, address: str) -> bool:
        return self._states.get(address) is LinkState.UP

    def is_usable(self, address: str, now: float) -> bool:
        """Return whether ``address`` is up, is not faulty and is not being avoided."""
        return (
            self._states.get(address) is LinkState.UP
            and self._avoided.get(address, 0.0) <= now
            and address not in self.faulty
        )

    def set_faulty(self, addresses: tuple[str, ...]) -> None:
        """Replace the faulty nodes."""
        self.choices.clear()
        self.faulty = addresses

    def set(self, address: str, state: LinkState) -> None:
        """Record a connection's state. An address that is no longer in use is ignored."""
        if address in self._states:
            self.choices.clear()
            self._states[address] = state
            if self._is_stopping(address):
                del self._avoided[address]
            self._unresponsive.pop(address, None)
            self._unauthorized.pop(address, None)
            if state is not LinkState.CONNECTING:
                self.failures.pop(address, None)
            self.any_up = LinkState.UP in self._states.values()

    def fail(self, address: str, reason: str, *, is_refused: bool) -> None:
        """Record why there is no connection. ``is_refused`` means that authentication failed."""
        self.set(address, LinkState.DOWN)
        self.failures[address] = reason
        if is_refused and address in self._states:
            self._unauthorized[address] = None

    def refuse(self, address: str, reason: str) -> None:
        """Mark a connection as unusable because its handshake was not accepted."""
        self.set(address, LinkState.CONNECTED)
        self.failures[address] = reason

    def is_refused(self, address: str) -> bool:
        """Return whether ``address`` is connected but its handshake was not accepted."""
        return self._states.get(address) is LinkState.CONNECTED and address in self.failures

    def renew(self) -> None:
        """Stop sending on the current connections, and replace each one when its replies have arrived."""
        for address in [address for address, state in self._states.items() if state is LinkState.UP]:
            self.set(address, LinkState.CONNECTING)
            self.outdated[address] = None

    def mark_unresponsive(self, address: str) -> None:
        """Stop waiting for a peer that accepts connections but does not respond to the hello."""
        self.choices.clear()
        self._unresponsive[address] = None

    def silent(self) -> str | None:
        """Return an address that accepted a connection but has not responded to the hello, or None."""
        connected = (address for address, state in self._states.items() if state is LinkState.CONNECTED)
        return next((address for address in connected if address not in self.failures), None)

    def set_members(self, members: Iterable[str]) -> list[str]:
        """Restrict the addresses to the seeds and ``members``, and return the addresses that were removed."""
        self.choices.clear()
        addresses = dict.fromkeys((*self._seeds, *members))
        dropped = [address for address in self._states if address not in addresses]
        self.changed = self.changed or bool(dropped) or any(address not in self._states for address in addresses)
        self._states = {address: self._states.get(address, LinkState.CONNECTING) for address in addresses}
        self._unauthorized = {address: None for address in self._unauthorized if address in addresses}
        self.any_up = LinkState.UP in self._states.values()
        return dropped

    def avoid(self, address: str, until: float) -> None:
        """Prefer other nodes to ``address`` until the given time."""
        if not self._is_stopping(address):
            self.choices.clear()
            self._avoided[address], self._avoids_until = until, max(until, self._avoids_until)

    def mark_stopping(self, address: str) -> None:
        """Prefer every other node to ``address`` for as long as its connection lasts."""
        self.choices.clear()
        self._avoided[address] = inf

    def avoid_local(self, address: str, until: float) -> None:
        """Avoid ``address`` until the given time. If it is local, avoid all local nodes."""
        for each in self.local if address in self.local else (address,):
            self.avoid(each, max(until, self._avoided.get(each, until)))

    def remember(self, group: int, address: str, now: float) -> None:
        """Cache the choice for a replica set, unless the choice can change just because time passes."""
        if now >= self._avoids_until:
            self.choices[group] = address

    def choose(self, replicas: Sequence[str], index: int, now: float) -> str | None:
        """Return the node for a request, or None if no node is up.

        The choice is the live replica at index ``index`` (modulo their number), or any live node if no replica is
        available. Local nodes are preferred. A node that is being avoided is chosen only as a last resort.
        """
        states = self._states
        choices: list[Iterable[str]] = [replicas, states] if replicas else [states]
        if self.local:
            choices.insert(0, [address for address in choices[0] if address in self.local])
        for candidates in choices:
            if preferred := [address for address in candidates if self.is_usable(address, now)]:
                return preferred[index % len(preferred)]
        live = [address for address, state in states.items() if state is LinkState.UP]
        live = [address for address in live if not self._is_stopping(address)] or live
        live = [address for address in live if address not in self.faulty] or live
        return live[index % len(live)] if live else None

    def first(self, now: float) -> str | None:
        """Return the first reachable address among those that the caller supplied (the seeds).

        Return None if an earlier seed is still connecting.
        """
        fallback: str | None = None
        for address in self._seeds:
            state = self._states[address]
            if address in self.failures or address in self._unresponsive:
                continue
            if state in (LinkState.CONNECTING, LinkState.CONNECTED):
                return fallback
            if state is LinkState.UP:
                if self.is_usable(address, now):
                    return address
                if fallback is None or self._is_stopping(fallback) or fallback in self.faulty:
                    fallback = address
        return fallback

    def _is_stopping(self, address: str) -> bool:
        return self._avoided.get(address) == inf
