"""The handshake, which verifies a node's identity.

Every new connection begins with a hello. The client sends nothing else until the expected node has responded.

Source: PROTOCOL.md, "Verifying node identity".
"""

from collections.abc import Mapping, Sequence
from typing import cast

from kvbus.client.api.member_id import Expected, MemberId
from kvbus.client.api.requests import PROTOCOL_VERSION
from kvbus.client.machine.batching import FRAME_KEYS
from kvbus.client.machine.routing import RoutingTable
from kvbus.client.replies import Fields
from kvbus.core.lineage import translate_id
from kvbus.core.operations import AWAIT_STOP
from kvbus.errors import Overloaded
from kvbus.wire.cbor import dumps

HELLO_ID = b"hello"
"""The request id of every hello. Operations have numeric ids."""
AWAIT_STOP_ID = b"stop"
"""The id of the request whose reply announces a node's graceful stop."""
AWAIT_STOP_BODY = dumps({"id": AWAIT_STOP_ID, "op": AWAIT_STOP})
_FIRST_PAUSE_SECONDS = 1.0
_LONGEST_PAUSE_SECONDS = 30.0
_OTHER_LINEAGE = "a node of another copy of the cluster answers there"


class _PendingHello:
    """The hello schedule of an unverified connection. The hello is repeated with exponential backoff."""

    __slots__ = ("due", "pause", "sent_at")

    def __init__(self) -> None:
        self.due = self.sent_at = 0.0
        self.pause = _FIRST_PAUSE_SECONDS


class Handshakes:
    """Sends a hello on each new connection and verifies the reply.

    The node that is accepted depends on the address:

    - At an address in ``expected``, only the given node is accepted.
    - At any other address that the caller supplied (``seeds``), any member of the cluster is accepted.
    - At an address from the topology, only the member that the topology lists there is accepted.

    All accepted nodes have one lineage. If the cluster is restored and adopted, the seeds report another lineage, and
    the client starts again from them. It never follows a learned address into another lineage, because that address
    may now belong to a staging copy.

    Attributes:
        cluster: The cluster name of the first node that the client used, or None until it has used one.
        is_due: Whether a hello, or a request that follows its reply, is waiting to be sent.
        batch_keys: The maximum number of operations in a batch, which is within the nodes' limit.
        verified: The identities that the verified nodes have reported, by address.
    """

    def __init__(self, client_name: str, seeds: Sequence[str], expected: Expected, frame_keys: int) -> None:
        self.cluster: str | None = None
        self.is_due = False
        self.batch_keys, self._frame_keys = FRAME_KEYS, frame_keys
        self.verified: dict[str, MemberId] = {}
        self._client_name = client_name
        self._seeds = frozenset(seeds)
        self._expected = expected
        self._members: Mapping[str, MemberId] = {}
        self._node_ids: Mapping[str, str] = {}
        self._pending: dict[str, _PendingHello] = {}
        self._await_stop_due: dict[str, None] = {}
        # The lineage that the client follows, and the one to which the ids in ``expected`` belong. Both are None until
        # a node has reported its lineage.
        self._lineage: str | None = None
        self._first_lineage: str | None = None
        # The lineage of the serving node at each seed that was rejected for it.
        self._other_lineages: dict[str, str] = {}

    def lineage(self) -> str | None:
        """Return the lineage that the client follows, or None if no node has reported one."""
        return self._lineage

    def connected(self, address: str) -> None:
        """Start the handshake on a new connection."""
        self._pending[address] = _PendingHello()
        self.is_due = True

    def lost(self, address: str) -> None:
        """Forget a lost connection. A different node may respond at this address next time."""
        self._pending.pop(address, None)
        self._other_lineages.pop(address, None)
        if self.verified.pop(address, None) is not None and not self.verified:
            # A seed that was rejected in favour of this node may be acceptable now.
            self._repeat_hellos()
        self._await_stop_due.pop(address, None)

    def apply_topology(self, table: RoutingTable) -> dict[str, str]:
        """Check the verified nodes against the members in ``table``.

        Return the reason for each address now rejected.

        If the membership has changed, the hello is repeated on all unverified connections.
        """
        if (table.members, table.node_ids) == (self._members, self._node_ids):
            return {}
        self._members, self._node_ids = table.members, table.node_ids
        self._repeat_hellos()
        is_alone = len(self.verified) == 1
        reasons = {
            address: self._mismatch(address, identity, is_alone=is_alone, lineage=self._lineage)
            for address, identity in self.verified.items()
        }
        return self._restart({address: reason for address, reason in reasons.items() if reason})

    def _repeat_hellos(self) -> None:
        for pending in self._pending.values():
            pending.due = 0.0
            self.is_due = True

    def names(self) -> dict[str, str]:
        """Return the name of the verified node at each address."""
        return {address: member.name for address, member in self.verified.items()}

    def check_due(self, now: float) -> None:
        self.is_due = self.is_due or any(pending.due <= now for pending in self._pending.values())

    def hellos(self, now: float) -> list[tuple[str, bytes, bool]]:
        """Return the hellos to send now, each as (address, body, whether it repeats an unsuccessful hello)."""
        self.is_due = False
        hellos: list[tuple[str, bytes, bool]] = []
        for address, pending in self._pending.items():
            if pending.due <= now:
                is_retry = pending.pause > _FIRST_PAUSE_SECONDS
                pending.due, pending.sent_at = now + pending.pause, now
                pending.pause = min(pending.pause * 2, _LONGEST_PAUSE_SECONDS)
                hello = {"id": HELLO_ID, "op": "hello", "v": PROTOCOL_VERSION, "client": self._client_name}
                hellos.append((address, dumps(hello), is_retry))
        return hellos

    def take_await_stop_addresses(self) -> list[str]:
        """Return the newly verified nodes that must be asked to announce their stop."""
        addresses, self._await_stop_due = list(self._await_stop_due), {}
        return addresses

    def hello_sent_at(self, address: str) -> float | None:
        """Return when the last hello was sent to ``address``, or None if no handshake is in progress there."""
        pending = self._pending.get(address)
        return None if pending is None else pending.sent_at

    def follow_lineage(self, address: str, reply: Fields) -> dict[str, str] | None:
        """Start again from the seeds if their replies to the hello show another lineage. Call this before ``verify``.

        The client changes its lineage if it has no other node, or if more seeds serve the new lineage than its own. A
        node that was left out of a restore can therefore neither hold the client nor capture it.

        Return the reason for each address now rejected, or None if the lineage is unchanged.
        """
        self._other_lineages.pop(address, None)
        lineage = reply.get("lineage")
        if address not in self._seeds or not isinstance(lineage, str) or self._lineage in (None, lineage):
            return None
        if self._mismatch(address, _identity_in(reply), is_alone=True, lineage=lineage):
            return None
        if "adopting" in reply:
            self._pending[address].pause = _FIRST_PAUSE_SECONDS
        elif lineage and "not_accepted" not in reply:
            self._other_lineages[address] = lineage
        votes = sum(each == lineage for each in self._other_lineages.values())
        if self.verified and votes <= len(self._seeds.intersection(self.verified)):
            return None
        self._lineage, self._other_lineages, self._members, self._node_ids = lineage, {}, {}, {}
        self._repeat_hellos()
        return self._restart(dict.fromkeys(self.verified, _OTHER_LINEAGE))

    def verify(self, address: str, reply: Fields, *, is_alone: bool) -> str:
        """Verify the reply to a hello. Return the reason to reject the node, or an empty string to accept it.

        A member's id changes when its data directory is replaced. Normally, the client accepts the new id only after
        another node has reported it in the topology. ``is_alone`` means that no other node is reachable. The new id is
        then accepted at an address that the caller supplied, unless the caller specified an id.
        """
        error = reply.get("error")
        if isinstance(error, Mapping) and cast("Fields", error).get("code") == Overloaded.code:
            self._pending[address].pause = _FIRST_PAUSE_SECONDS
            return "it is overloaded"
        identity, lineage = _identity_in(reply), reply.get("lineage")
        lineage = lineage if isinstance(lineage, str) else self._lineage
        reason = self._mismatch(address, identity, is_alone=is_alone, lineage=self._lineage)
        if not reason and self._lineage not in (None, lineage):
            reason = _OTHER_LINEAGE
        if not reason:
            if self._lineage is None:
                self._lineage = self._first_lineage = lineage
            del self._pending[address]
            self.verified[address] = identity
            self._learn_limits(reply)
            self._await_stop_due[address], self.is_due = None, True
        return reason

    def bind_cluster(self, address: str) -> dict[str, str]:
        """Accept only the cluster of the node at ``address`` from now on.

        Return the reason for rejection for each address whose node belongs to another cluster.
        """
        self.cluster = expected = self.verified[address].cluster
        others = {other: identity.cluster for other, identity in self.verified.items() if identity.cluster != expected}
        return self._restart({other: _other_cluster(cluster, expected) for other, cluster in others.items()})

    def _restart(self, rejections: dict[str, str]) -> dict[str, str]:
        for address in rejections:
            self.lost(address)
            self.connected(address)
        return rejections

    def _mismatch(self, address: str, identity: MemberId, *, is_alone: bool, lineage: str | None) -> str:
        """Return why a client of ``lineage`` rejects the node at ``address``, or an empty string."""
        is_seed = address in self._seeds
        expected = self._expected.get(address) or (MemberId() if is_seed else self._members.get(address, MemberId()))
        cluster = self.cluster or expected.cluster
        if cluster and identity.cluster != cluster:
            return _other_cluster(identity.cluster, cluster)
        if expected.name and identity.name != expected.name:
            return f"{identity.name or 'something else'} answers there, not {expected.name}"
        if self._node_ids and identity.name not in self._node_ids and lineage == self._lineage:
            return f"{identity.name or 'something else'} answers there, but is not a member of cluster {cluster!r}"
        node_id = expected.node_id or self._node_ids.get(identity.name)
        if expected.node_id and address in self._expected and lineage != self._first_lineage:
            node_id = translate_id(expected.node_id, self._first_lineage or "", lineage or "")
        if (
            node_id
            and identity.node_id
            and identity.node_id != node_id
            and not (is_seed and is_alone and not expected.node_id)
        ):
            return f"a different node called {identity.name} answers there, from another cluster {identity.cluster!r}"
        return ""

    def _learn_limits(self, reply: Fields) -> None:
        limits = reply.get("limits")
        if isinstance(limits, Mapping):
            batch_keys = cast("Mapping[str, object]", limits).get("batch_keys")
            if type(batch_keys) is int and batch_keys > 0:
                self.batch_keys = min(self._frame_keys, batch_keys)


def _identity_in(reply: Fields) -> MemberId:
    return MemberId.from_fields(reply.get("cluster"), reply.get("node"), reply.get("node_id"))


def _other_cluster(actual: str, expected: str) -> str:
    who = f"a node of cluster {actual!r}" if actual else "a server that reports no cluster name"
    return f"{who} answers there, not one of {expected!r}"
