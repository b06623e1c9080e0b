"""The client's record of each node, and the choice of the node for a request."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, IntFlag, auto
from math import inf
from typing import NamedTuple

from kvbus.core.health.probation import Probation, capped


class LinkState(Enum):
    """The state of a connection. A ``CONNECTED`` connection becomes ``UP`` when the node's identity is verified."""

    CONNECTING = auto()
    CONNECTED = auto()
    UP = auto()
    DOWN = auto()


class Reason(IntFlag):
    """The reasons to prefer other nodes, from the mildest to the worst. Each outweighs all milder ones together.

    ``NO_QUORUM`` is the mildest, because it is rarely the fault of the node that replied. ``PROBATION`` follows a
    failure that this client has seen. ``MISSES_WRITES`` counts only for watches. :mod:`.node_health` defines most of
    the other reasons.
    """

    NONE = 0
    NO_QUORUM = auto()
    PROBATION = auto()
    BLAMED = auto()
    MISSES_WRITES = auto()
    SLOW = auto()
    OUTDATED = auto()
    BACKOFF = auto()
    READ_ONLY = auto()
    SUSPECTED = auto()
    ISOLATED = auto()
    HUNG = auto()
    STOPPING = auto()


_CAPPED = Reason.PROBATION | Reason.BLAMED | Reason.SLOW
"""The reasons that apply to nodes that work. They count against at most half of the nodes."""
_OUT_OF_TOUCH = Reason.BLAMED | Reason.SLOW | Reason.OUTDATED | Reason.ISOLATED
"""The reasons that a node may have missed a change of the cluster."""


class LinkReport(NamedTuple):
    """A node's reply to ``await_links``. The lists hold the names of members."""

    version: int = 0
    removals: int = 0
    unreachable: Sequence[str] = ()
    hung: Sequence[str] = ()
    slow: Sequence[str] = ()
    probation: Sequence[str] = ()


@dataclass(slots=True)
class NodeRecord:
    """The client's knowledge of one node. Each change of ``state`` starts a new record, except for ``probation``.

    Attributes:
        failure: The reason why the node has no usable connection, if it is known.
        is_unresponsive: Whether the node accepts connections but has left a hello unanswered.
        avoided: The time until which each reason applies.
        heard_at: The time of the node's latest reply.
        notified_at: The time of its latest reply to a probe or to ``await_links``, whose delay is not measured.
        probe_at: The time of the next probe if the node is suspected, and otherwise inf.
        has_timed_out: Whether a request has timed out since the node's latest reply.
        await_at: The time of the next ``await_links``, or inf if one is in flight or none is needed.
        pinged_at: The time of the ping in flight that measures the round trip, or inf.
        lags_since: The time since which every such ping has lagged, or inf.
        is_slow: Whether the pings have lagged for too long.
    """

    state: LinkState = LinkState.CONNECTING
    failure: str = ""
    is_unauthorized: bool = False
    is_unresponsive: bool = False
    avoided: dict[Reason, float] = field(default_factory=dict[Reason, float])
    heard_at: float = 0.0
    notified_at: float = -inf
    probe_at: float = inf
    has_timed_out: bool = False
    await_at: float = inf
    pinged_at: float = inf
    lags_since: float = inf
    is_slow: bool = False
    report: LinkReport | None = None
    probation: Probation = field(default_factory=Probation)


class NodeLinks:
    """The record of each node, by address, in the order in which the addresses were given.

    Attributes:
        changed: Whether addresses were added or removed, so that the I/O layer must open or close connections.
        any_up: Whether any node is reachable.
        is_new: Whether the ranking still lacks the nodes' first reports. See :meth:`NodeHealth.awaits_reports`.
        outdated: The nodes that need a new connection, because the current one uses outdated credentials.
        local: The local nodes, which are preferred. An empty set means no preference.
        choices: The node that was chosen for each replica set. It is valid until ``review_at``.
    """

    def __init__(self, seeds: Sequence[str]) -> None:
        self._seeds = tuple(seeds)
        self.nodes = {address: NodeRecord() for address in seeds}
        self.changed, self.any_up, self.is_new = True, False, False
        self.outdated: dict[str, None] = {}
        self.local: frozenset[str] = frozenset()
        self.choices: dict[int, str] = {}
        self.review_at = -inf
        # The reasons against each node that is up, the nodes with the mildest ones, and those that are usable.
        self._ranks: dict[str, Reason] = {}
        self._best: dict[str, None] = {}
        self._usable: dict[str, None] = {}

    @property
    def all_unauthorized(self) -> bool:
        """Whether authentication failed at every node, so that waiting is pointless."""
        return all(node.is_unauthorized for node in self.nodes.values())

    def is_up(self, address: str) -> bool:
        return address in self.nodes and self.nodes[address].state is LinkState.UP

    def is_refused(self, address: str) -> bool:
        """Return whether ``address`` is connected but its handshake was not accepted."""
        return (
            (node := self.nodes.get(address)) is not None and node.state is LinkState.CONNECTED and node.failure != ""
        )

    def set(self, address: str, state: LinkState, failure: str = "", *, is_unauthorized: bool = False) -> None:
        """Record a connection's state, and why it is unusable. An address that is no longer in use is ignored."""
        if (previous := self.nodes.get(address)) is not None:
            failure = previous.failure if state is LinkState.CONNECTING else failure
            self.nodes[address] = NodeRecord(state, failure, is_unauthorized, probation=previous.probation)
            self.any_up, self.review_at = any(map(self.is_up, self.nodes)), -inf

    def set_members(self, members: Iterable[str]) -> list[str]:
        """Restrict the addresses to the seeds and ``members``, and return the addresses that were removed."""
        previous = self.nodes
        self.nodes = {address: previous.get(address) or NodeRecord() for address in (*self._seeds, *members)}
        self.changed = self.changed or self.nodes.keys() != previous.keys()
        self.any_up, self.review_at = any(map(self.is_up, self.nodes)), -inf
        return [address for address in previous if address not in self.nodes]

    def renew(self) -> None:
        """Stop sending on the current connections, and replace each one when its replies have arrived."""
        for address in filter(self.is_up, self.nodes):
            self.set(address, LinkState.CONNECTING)
            self.outdated[address] = None

    def avoid(self, address: str, until: float, reason: Reason = Reason.BACKOFF) -> None:
        """Prefer other nodes to ``address`` until the given time, or until its connection ends."""
        if address in self.nodes:
            self.nodes[address].avoided[reason] = until
            self.review_at = -inf

    def record_failure(self, address: str, now: float) -> None:
        """Record that a node has stopped working. It is put on probation unless it has announced its stop."""
        if self.is_up(address) and Reason.STOPPING not in self.nodes[address].avoided:
            self.nodes[address].probation.record_failure(now)

    def record_recovery(self, address: str, now: float) -> None:
        """Record that a node responds. If it has failed before, its probation begins."""
        probation = self.nodes[address].probation
        probation.record_recovery(now)
        self.avoid(address, probation.until, Reason.PROBATION)

    def avoid_local(self, address: str, until: float) -> None:
        """Avoid a node that has found no quorum until the given time. If it is local, avoid all local nodes."""
        for each in self.nodes:
            if each == address or {each, address} <= self.local:
                self.avoid(each, until, Reason.NO_QUORUM)

    def avoid_exactly(self, addresses: Sequence[str], reason: Reason) -> None:
        """Apply ``reason`` to ``addresses``, and withdraw it from all other nodes."""
        for address, node in self.nodes.items():
            node.avoided[reason] = inf if address in addresses else -inf
        self.review_at = -inf

    def review(self, now: float) -> None:
        """Rank the nodes that are up. The ranking holds until a record changes or a reason expires."""
        self.choices.clear()
        self._ranks, self.review_at = {}, inf
        for address in filter(self.is_up, self.nodes):
            reasons = {reason: until for reason, until in self.nodes[address].avoided.items() if until > now}
            self._ranks[address] = Reason(sum(reasons))
            self.review_at = min((self.review_at, *reasons.values()))
        self._cap_avoidance(now)
        ranks = {address: rank & ~Reason.MISSES_WRITES for address, rank in self._ranks.items()}
        best = min(ranks.values(), default=Reason.NONE)
        self._best = {address: None for address, rank in ranks.items() if rank == best}
        self._usable = self._best if best < Reason.BACKOFF else {}

    def _cap_avoidance(self, now: float) -> None:
        """Withdraw the ``_CAPPED`` reasons from the nodes whose faults are the oldest, if too many nodes have them."""
        suspects = {
            address: (Reason.SLOW in rank, node.probation.failed_at, Reason.BLAMED in rank)
            for address, node in self.nodes.items()
            if (rank := self._ranks.get(address, Reason.NONE)) & _CAPPED or now < node.probation.until
        }
        avoided = capped(suspects, len(self._ranks))
        self._ranks |= {address: rank & ~_CAPPED for address, rank in self._ranks.items() if address not in avoided}

    def rank(self, address: str | None, now: float, *, is_for_watch: bool = False) -> Reason:
        """Return the reasons against a node that is up. A lower value is better."""
        if now >= self.review_at:
            self.review(now)
        rank = self._ranks.get(address or "", Reason.NONE)
        return rank if is_for_watch else rank & ~Reason.MISSES_WRITES

    def is_usable(self, address: str, now: float) -> bool:
        """Return whether ``address`` is up, has the best rank and is known to work."""
        if now >= self.review_at:
            self.review(now)
        return address in self._usable

    def is_current(self, address: str, now: float) -> bool:
        """Return whether no node is known or likely to have a better view of the cluster than ``address``."""
        return not self.is_new and self.rank(address, now) & _OUT_OF_TOUCH <= self.rank(self.choose((), 0, now), now)

    def choose(self, replicas: Sequence[str], index: int, now: float) -> str | None:
        """Return one of the nodes with the best rank, or None if no node is up.

        Replicas are preferred, and local ones most of all. ``index`` selects among the remaining nodes.
        """
        if now >= self.review_at:
            self.review(now)
        nodes = [address for address in replicas if address in self._best] or [*self._best]
        nodes = [address for address in nodes if address in self.local] or nodes
        return nodes[index % len(nodes)] if nodes else None

    def first(self, now: float) -> str | None:
        """Return the first seed with the best rank, or None if it is worth waiting for a seed that is connecting."""
        reachable: list[str] = []
        for address in self._seeds:
            node = self.nodes[address]
            if node.state is LinkState.UP:
                reachable.append(address)
            elif not (node.state is LinkState.DOWN or node.failure or node.is_unresponsive or node.probation.failures):
                break
        return min(reachable, key=lambda address: self.rank(address, now), default=None)
