"""Which nodes can be reached, and which of several to ask next."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum, auto


class LinkState(Enum):
    """A connection: not tried out yet, made to somebody who has yet to be recognised, usable, or lost."""

    CONNECTING = auto()
    CONNECTED = auto()
    UP = auto()
    DOWN = auto()


class NodeConnections:
    """The state of each node's connection, by address, in the order in which the addresses were given.

    ``changed`` tells the shell that addresses came or went and that its connections must follow.
    """

    def __init__(self, seeds: Sequence[str]) -> None:
        self._seeds = tuple(seeds)
        self._states = dict.fromkeys(seeds, LinkState.CONNECTING)
        self._shunned: dict[str, float] = {}
        self._overlooked: dict[str, None] = {}
        self._any_up = False
        self.changed = True
        # Why there is no usable connection, by address.
        self.troubles: dict[str, str] = {}
        # Nodes to which another connection is due, as the key of this one is out of date.
        self.outdated: dict[str, None] = {}
        # Those that are asked first; nothing: all alike.
        self.near: frozenset[str] = frozenset()
        # Nodes that do not let this client in.
        self._closed: dict[str, None] = {}

    @property
    def addresses(self) -> list[str]:
        """Return the addresses that there should be a connection to."""
        return list(self._states)

    @property
    def any_up(self) -> bool:
        """Tell whether a node can be reached at all."""
        return self._any_up

    @property
    def all_closed(self) -> bool:
        """Tell whether no node lets this client in, so that waiting is in vain."""
        return len(self._closed) == len(self._states)

    def is_up(self, address: str) -> bool:
        """Tell whether the node at ``address`` can be reached."""
        return self._states.get(address) is LinkState.UP

    def set(self, address: str, state: LinkState) -> None:
        """Note what became of a connection; an address that is no longer wanted is ignored."""
        if address in self._states:
            self._states[address] = state
            self._overlooked.pop(address, None)
            self._closed.pop(address, None)
            if state is not LinkState.CONNECTING:
                self.troubles.pop(address, None)
            self._any_up = LinkState.UP in self._states.values()

    def fail(self, address: str, reason: str, *, is_refused: bool) -> None:
        """Note why there is no connection; ``is_refused``: because the node does not let this client in."""
        self.set(address, LinkState.DOWN)
        self.troubles[address] = reason
        if is_refused and address in self._states:
            self._closed[address] = None

    def refuse(self, address: str, reason: str) -> None:
        """Do not use a connection, because of who answers there."""
        self.set(address, LinkState.CONNECTED)
        self.troubles[address] = reason

    def is_refused(self, address: str) -> bool:
        """Tell whether there is a connection to somebody who is not meant."""
        return self._states.get(address) is LinkState.CONNECTED and address in self.troubles

    def renew(self) -> None:
        """Send nothing more over the connections that there are, and make others when all is answered."""
        for address in [address for address, state in self._states.items() if state is LinkState.UP]:
            self.set(address, LinkState.CONNECTING)
            self.outdated[address] = None

    def overlook(self, address: str) -> None:
        """Wait no longer for somebody who takes connections and does not say who it is."""
        self._overlooked[address] = None

    def silent(self) -> str | None:
        """Return an address where somebody takes connections and has not said who it is; None without any."""
        connected = (address for address, state in self._states.items() if state is LinkState.CONNECTED)
        return next((address for address in connected if address not in self.troubles), None)

    def follow(self, members: Iterable[str]) -> list[str]:
        """Want connections to the seeds and to ``members``, and to nobody else; return who was dropped."""
        wanted = dict.fromkeys((*self._seeds, *members))
        dropped = [address for address in self._states if address not in wanted]
        self.changed = self.changed or bool(dropped) or any(address not in self._states for address in wanted)
        self._states = {address: self._states.get(address, LinkState.CONNECTING) for address in wanted}
        self._closed = {address: None for address in self._closed if address in wanted}
        self._any_up = LinkState.UP in self._states.values()
        return dropped

    def shun(self, address: str, until: float) -> None:
        """Ask others first until then."""
        self._shunned[address] = until

    def shun_near(self, address: str, until: float) -> None:
        """Ask others first until then, and far ones if ``address`` is near."""
        for each in self.near if address in self.near else (address,):
            self._shunned[each] = max(until, self._shunned.get(each, until))

    def choose(self, replicas: Sequence[str], place: int, now: float) -> str | None:
        """Return the node to ask: the live replica at ``place``, counted round, else a live node; None without any.

        Near ones go first. A node that is shunned is asked only when nobody else is there.
        """
        everybody = self._states
        choices: list[Iterable[str]] = [replicas, everybody] if replicas else [everybody]
        if self.near:
            choices.insert(0, [address for address in choices[0] if address in self.near])
        for candidates in choices:
            live = [address for address in candidates if everybody.get(address) is LinkState.UP]
            welcome = [address for address in live if self._shunned.get(address, 0.0) <= now] if self._shunned else live
            if welcome:
                return welcome[place % len(welcome)]
        live = [address for address, state in everybody.items() if state is LinkState.UP]
        return live[place % len(live)] if live else None

    def first(self, now: float) -> str | None:
        """Return the first address that can be reached; None while an earlier one is still being tried."""
        second_choice: str | None = None
        for address, state in self._states.items():
            if address in self.troubles or address in self._overlooked:
                continue
            if state in (LinkState.CONNECTING, LinkState.CONNECTED):
                return second_choice
            if state is LinkState.UP:
                if self._shunned.get(address, 0.0) <= now:
                    return address
                second_choice = second_choice or address
        return second_choice
