"""Direct gets: a lone get asks a read quorum itself. Source: PROTOCOL.md, "Direct gets".

This saves a round trip between the nodes. A quorum of one replica saves only the work of a coordinator.

The result is accepted only if all replicas report the same stamp. Otherwise the get *falls back* to an ordinary
request, so merging, read repair, hedging and errors stay in the nodes. Each fallback pauses direct gets, which keeps
the wasted requests rare while a fault or an overload lasts.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, cast

from kvbus.client.api.operation import Operation
from kvbus.client.machine.leader_hints import LeaderHints
from kvbus.client.machine.node_selection import NodeLinks
from kvbus.client.machine.routing import RoutingTable
from kvbus.client.replies import WITH_TTL, Fields, MalformedReply, Outcome, outcomes, plain_outcome
from kvbus.core.request import MAX_DEADLINE_MS
from kvbus.wire.plain_direct_gets import encode_direct_get

_OPTIONS = frozenset({WITH_TTL, ("any_type", True)})
"""The options that change only the form of the reply. Any other option needs a coordinator."""
_MIN_DEADLINE_SECONDS = 0.2
"""A get with less time left is not sent directly, because a fallback might not finish."""
_MAX_KEY_BYTES = 1024
"""A longer key may exceed a limit, which only the ordinary request reports."""
_SILENCE_SECONDS = 0.25
"""The longest wait for the first response. The wait is also limited to a quarter of the deadline."""
_HEDGE_SECONDS = 0.01
"""The longest wait for the other responses after the first."""
_MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 0.25, 16.0
_PAUSE_DECAY = 0.9
"""Each fallback doubles the next pause, and each success multiplies it by this factor."""
_ROTATION_SECONDS = 0.25
"""The other replicas take turns at this interval, so that they share the load and a stale one is noticed."""


class _Quorum(NamedTuple):
    """The index of each replica by its address. The first replica returns the value."""

    nodes: dict[str, int]
    expires_at: float


@dataclass(slots=True)
class _Attempt:
    request_id: int
    operation: Operation
    nodes: dict[str, int]
    raft_group: int | None
    started_at: float
    late_at: float
    missing: int
    stamp: object = None
    outcome: Outcome | None = None


class DirectGets:
    """One client's direct gets, of which at most one is in flight.

    Args:
        on_end: Called with a get and its outcome, or with None if the get must be sent again.

    Attributes:
        attempt: The direct get in flight.
        awaited: The attempt to which each node has yet to respond. Such a node is not asked again.
        resume_at: The end of the pause.
    """

    def __init__(
        self,
        links: NodeLinks,
        hints: LeaderHints,
        node_offset: int,
        refresh_topology: Callable[[], None],
        on_end: Callable[[Operation, Outcome | None], None],
    ) -> None:
        self._links, self._hints, self._node_offset = links, hints, node_offset
        self._refresh_topology, self._on_end = refresh_topology, on_end
        self.attempt: _Attempt | None = None
        self.awaited: dict[str, _Attempt] = {}
        self.resume_at = 0.0
        self._pause_seconds = _MIN_PAUSE_SECONDS
        self._quorums: dict[tuple[str, int, str], _Quorum] = {}
        # The keyspaces in which a node's metrics have counted a get whose result the client has not accepted.
        self._counted: set[str] = set()
        # The latency of each keyspace's last direct get. No node can measure it, so the next get reports it.
        self._previous_us: dict[str, int] = {}

    def apply_topology(self) -> None:
        """Choose the quorums again. They may include nodes that never responded, because a node can drop a reply."""
        self._quorums = {}
        self.awaited = {address: each for address, each in self.awaited.items() if each is self.attempt}

    def start(
        self, get: Operation, table: RoutingTable, group: int, coordinator: str, request_id: int, now: float
    ) -> list[tuple[str, bytes]]:
        """Return the requests of a direct get with their addresses, or nothing if ``get`` needs its coordinator.

        In an AP keyspace, the coordinator returns the value, because it has seen this client's earlier operations.
        """
        (keyspace, _, options, _), key, seconds = get.params, get.key, get.deadline - now
        if get.tries or not key or len(key) > _MAX_KEY_BYTES or seconds < _MIN_DEADLINE_SECONDS:
            return []
        if options and not _OPTIONS.issuperset(options):
            return []
        first, raft_group = coordinator, None
        if keyspace in table.raft_keyspaces:
            raft_group = table.first_partition(keyspace, key)
            first = self._hints.leader(raft_group, now) or ("" if self._hints.knows(raft_group) else coordinator)
        quorum = self._quorums.get((keyspace, group, first))
        if quorum is None or now >= quorum.expires_at:
            quorum = _Quorum(self._choose(table, keyspace, group, first, now), now + _ROTATION_SECONDS)
            self._quorums[keyspace, group, first] = quorum
        if not (nodes := quorum.nodes):
            return []
        # A node that is the whole quorum measures the latency itself.
        previous_us = self._previous_us.get(keyspace) if len(nodes) > 1 else None
        for address in nodes:
            if not self._is_available(address, now):
                return []
        positions, is_counted = (*nodes.values(),), keyspace in self._counted
        body = encode_direct_get(request_id, keyspace, key, table.epoch, positions, previous_us, is_counted, options)
        late_at = now + min(_SILENCE_SECONDS, seconds / 4)
        self.attempt = _Attempt(request_id, get, nodes, raft_group, now, late_at, len(nodes))
        self.awaited.update(dict.fromkeys(nodes, self.attempt))
        return [(address, body) for address in nodes]

    def _is_available(self, address: str, now: float) -> bool:
        return address not in self.awaited and self._links.is_usable(address, now)

    def _choose(self, table: RoutingTable, keyspace: str, group: int, first: str, now: float) -> dict[str, int]:
        """Return a quorum of local replicas, or nothing if there is none."""
        replicas, local, dc = table.groups[group], self._links.local, table.dcs.get(first, "")
        size = table.read_quorums.get(keyspace, {}).get(dc, 0)
        # In a Raft group, a direct get relies on a follower that confirms the leader's term.
        min_size = 2 if keyspace in table.raft_keyspaces else 1
        others = [each for each in replicas if (not local or each in local) and self._is_available(each, now)]
        if first not in others or not min_size <= size <= len(others):
            return {}
        others.remove(first)
        turn = (self._node_offset + int(now / _ROTATION_SECONDS)) % max(1, len(others))
        others = sorted(others[turn:] + others[:turn], key=lambda each: table.dcs.get(each) != dc)
        return {address: table.addresses.index(address) for address in (first, *others[: size - 1])}

    def on_reply(self, address: str, reply: Fields, now: float) -> bool:
        """Process a reply if it belongs to a direct get, and return whether it does."""
        attempt = self.awaited.get(address)
        if attempt is None or reply.get("id") != attempt.request_id:
            return False
        del self.awaited[address]
        if "values" in reply:
            self._counted.add(attempt.operation.params.keyspace)
        elif reply.get("ok") is not True:
            self.resume_at = now + _MAX_PAUSE_SECONDS
        if "epoch" in reply:
            self._refresh_topology()
        if attempt is not self.attempt:
            return True
        if "leader" in reply and attempt.raft_group is not None:
            is_first_hint = not self._hints.knows(attempt.raft_group)
            self._hints.learn(attempt.raft_group, reply["leader"])
            if is_first_hint and self._hints.knows(attempt.raft_group):
                self._end(attempt, None)
                return True
        if "busy" in reply:
            self._pause(now)
        if not _add_response(attempt, address, reply):
            self.fall_back(now)
        elif attempt.missing:
            attempt.late_at = min(attempt.late_at, now + _HEDGE_SECONDS)
        else:
            keyspace = attempt.operation.params.keyspace
            self._counted.discard(keyspace)
            self._previous_us[keyspace] = min(int((now - attempt.started_at) * 1e6), MAX_DEADLINE_MS * 1000)
            self._pause_seconds *= _PAUSE_DECAY
            self._end(attempt, attempt.outcome)
        return True

    def lost(self, address: str, now: float) -> None:
        if self.awaited.pop(address, None) is self.attempt:
            self.fall_back(now)

    def fall_back(self, now: float) -> None:
        if self.attempt is not None:
            self._pause(now)
            self._end(self.attempt, None)

    def close(self, error: Outcome) -> None:
        if self.attempt is not None:
            self._end(self.attempt, error)

    def _pause(self, now: float) -> None:
        if now >= self.resume_at:
            seconds = min(max(self._pause_seconds, _MIN_PAUSE_SECONDS), _MAX_PAUSE_SECONDS)
            self.resume_at, self._pause_seconds = now + seconds, 2 * seconds

    def _end(self, attempt: _Attempt, outcome: Outcome | None) -> None:
        self.attempt = None
        self._on_end(attempt.operation, outcome)


def _add_response(attempt: _Attempt, address: str, reply: Fields) -> bool:
    """Count a response, and return whether the attempt can still succeed."""
    stamp = reply.get("stamp")
    # Two addresses can lead to one node, which must not count twice.
    if stamp is None or attempt.stamp not in (None, stamp) or reply.get("node") != attempt.nodes[address]:
        return False
    if "values" in reply:
        values, token = reply["values"], reply.get("rev", reply.get("ctx"))
        if type(values) is not list or not isinstance(token, (bytes, int)):
            return False
        if options := attempt.operation.params.options:
            try:
                (attempt.outcome,) = outcomes("get", 1, False, reply, with_ttl=WITH_TTL in options)
            except MalformedReply:
                return False
        else:
            attempt.outcome = plain_outcome(cast("list[bytes]", values), token)
    attempt.stamp = stamp
    attempt.missing -= 1
    return attempt.missing > 0 or attempt.outcome is not None
