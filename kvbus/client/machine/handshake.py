"""Who answers at an address: every new connection begins with a hello, and only the right node gets more than that.

Source: PROTOCOL.md, "Who answers".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast

from kvbus.client.api.member_id import Expected, MemberId
from kvbus.client.machine.batching import FRAME_KEYS
from kvbus.client.machine.routing import RoutingTable
from kvbus.client.replies import Fields
from kvbus.errors import Overloaded
from kvbus.wire.cbor import dumps

PROTOCOL_VERSION = 1
HELLO_ID = b"hello"
"""The id of each hello; those of operations are numbers."""
_FIRST_PAUSE_SECONDS = 1.0
_LONGEST_PAUSE_SECONDS = 30.0


class _Greeting:
    """A connection whose other end is not recognised: when to say hello, again after pauses that double."""

    __slots__ = ("due", "pause", "said_at")

    def __init__(self) -> None:
        self.due = self.said_at = 0.0
        self.pause = _FIRST_PAUSE_SECONDS


class Recognition:
    """Says hello on new connections and judges the answers.

    ``expected`` names who must answer at an address. At the other ``seeds`` any member of the cluster may, and at the
    addresses that the topology tells the member that it tells. ``cluster`` is that of the first node that was used,
    None before. ``is_due`` tells that there is a hello to send, ``batch_keys`` the largest batch that the nodes take.
    """

    def __init__(self, client_name: str, seeds: Sequence[str], expected: Expected) -> None:
        self.cluster: str | None = None
        self.is_due = False
        self.batch_keys = FRAME_KEYS
        self._client_name = client_name
        self._seeds = frozenset(seeds)
        self._expected = expected
        self._members: Mapping[str, MemberId] = {}
        self._node_ids: Mapping[str, str] = {}
        self._greetings: dict[str, _Greeting] = {}
        # What those said who were recognised.
        self._told: dict[str, MemberId] = {}

    def connected(self, address: str) -> None:
        """Take note of a new connection."""
        self._greetings[address] = _Greeting()
        self.is_due = True

    def lost(self, address: str) -> None:
        """Take note that a connection is gone: who answers next may be somebody else."""
        self._greetings.pop(address, None)
        self._told.pop(address, None)

    def follow(self, table: RoutingTable) -> dict[str, str]:
        """Take over who the members are; return objections to nodes that were recognised before that was known.

        Where the members changed, all others say again who they are.
        """
        if (table.members, table.node_ids) == (self._members, self._node_ids):
            return {}
        self._members, self._node_ids = table.members, table.node_ids
        for greeting in self._greetings.values():
            greeting.due = 0.0
            self.is_due = True
        is_alone = len(self._told) == 1
        found = {address: self._objection(address, told, is_alone=is_alone) for address, told in self._told.items()}
        return self._give_up({address: objection for address, objection in found.items() if objection})

    def look(self, now: float) -> None:
        """See whether it is time to say hello again."""
        self.is_due = self.is_due or any(greeting.due <= now for greeting in self._greetings.values())

    def hellos(self, now: float) -> list[tuple[str, bytes, bool]]:
        """Return the requests to send now: the address, the body, and whether an earlier one was of no use."""
        self.is_due = False
        found: list[tuple[str, bytes, bool]] = []
        for address, greeting in self._greetings.items():
            if greeting.due <= now:
                is_again = greeting.pause > _FIRST_PAUSE_SECONDS
                greeting.due, greeting.said_at = now + greeting.pause, now
                greeting.pause = min(greeting.pause * 2, _LONGEST_PAUSE_SECONDS)
                hello = {"id": HELLO_ID, "op": "hello", "v": PROTOCOL_VERSION, "client": self._client_name}
                found.append((address, dumps(hello), is_again))
        return found

    def said_at(self, address: str) -> float | None:
        """Return when the last hello went to ``address``; None where its other end is recognised, or there is none."""
        greeting = self._greetings.get(address)
        return None if greeting is None else greeting.said_at

    def objection(self, address: str, reply: Fields, *, is_alone: bool) -> str:
        """Return why the node that sent ``reply`` to a hello is not to be used; empty if it is.

        ``is_alone``: no other node can be reached that would know of a member's new data directory.
        """
        error = reply.get("error")
        if isinstance(error, Mapping) and cast("Fields", error).get("code") == Overloaded.code:
            self._greetings[address].pause = _FIRST_PAUSE_SECONDS
            return "it is overloaded"
        told = MemberId.from_fields(reply.get("cluster"), reply.get("node"), reply.get("node_id"))
        objection = self._objection(address, told, is_alone=is_alone)
        if not objection:
            del self._greetings[address]
            self._told[address] = told
            self._learn_limits(reply)
        return objection

    def settle_on(self, address: str) -> dict[str, str]:
        """Take the cluster of the node at ``address`` for the one that is meant; return objections to other nodes."""
        self.cluster = meant = self._told[address].cluster
        others = {other: told.cluster for other, told in self._told.items() if told.cluster != meant}
        return self._give_up({other: _other_cluster(cluster, meant) for other, cluster in others.items()})

    def _give_up(self, objections: dict[str, str]) -> dict[str, str]:
        for address in objections:
            self.lost(address)
            self.connected(address)
        return objections

    def _objection(self, address: str, told: MemberId, *, is_alone: bool) -> str:
        is_seed = address in self._seeds
        meant = self._expected.get(address) or (MemberId() if is_seed else self._members.get(address, MemberId()))
        cluster = self.cluster or meant.cluster
        if cluster and told.cluster != cluster:
            return _other_cluster(told.cluster, cluster)
        if meant.name and told.name != meant.name:
            return f"{told.name or 'something else'} answers there, not {meant.name}"
        if self._node_ids and told.name not in self._node_ids:
            return f"{told.name or 'something else'} answers there, which is no member of this cluster {cluster!r}"
        node_id = meant.node_id or self._node_ids.get(told.name)
        if node_id and told.node_id and told.node_id != node_id and not (is_seed and is_alone and not meant.node_id):
            return f"a node answers there that is called {told.name} as well, of another cluster {told.cluster!r}"
        return ""

    def _learn_limits(self, reply: Fields) -> None:
        limits = reply.get("limits")
        if isinstance(limits, Mapping):
            batch_keys = cast("Mapping[str, object]", limits).get("batch_keys")
            if type(batch_keys) is int and batch_keys > 0:
                self.batch_keys = min(FRAME_KEYS, batch_keys)


def _other_cluster(told: str, meant: str) -> str:
    who = f"a node of cluster {told!r}" if told else "something that names no cluster"
    return f"{who} answers there, not one of {meant!r}"
