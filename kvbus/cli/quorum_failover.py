"""The client of a command, which leaves a node that is on the minority side of a network partition."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import Any

from kvbus.client import Client
from kvbus.client.api.operation import Operation
from kvbus.client.facts import ClusterFacts, current_members, typed_topology
from kvbus.errors import ClientError, NoQuorum, UnknownKeyspace

_PROBE_MS = 1000


class FailoverClient(Client):
    """A client that repeats a request on a further node after a definite ``no_quorum``, and then stays there.

    A request to an AP keyspace is not repeated, because the user chooses its coordinator by the order of the addresses.
    A request whose keyspace is unknown to a node without a majority is repeated in every mode.
    An admin request is not repeated, because its command has checked it against the first node's view of the cluster.

    Attributes:
        candidates: The addresses to examine, beginning with the client's own first one.
    """

    candidates: Iterable[str] = ()
    _successor: Client | None = None

    def close(self) -> None:
        if self._successor is not None:
            self._successor.close()
        super().close()

    def _run(self, operations: Sequence[Operation], *arguments: Any, **options: Any) -> None:
        Client._run(self._successor or self, operations, *arguments, **options)
        for each in operations:
            while self._may_repeat(each) and self.move_on():
                attempt = Operation(each.kind, each.params, each.key, each.value, each.ctx)
                Client._run(self._successor or self, [attempt])
                each.outcome = attempt.outcome

    def move_on(self) -> bool:
        """Send all further requests to the next node that may have a quorum. Return False if there is none."""
        if (address := next(self._further_addresses, None)) is None:
            return False
        if self._successor is not None:
            self._successor.close()
        self._successor = Client(address, **self._client_settings.arguments())
        return True

    def hello_for(self, keyspace: str) -> Mapping[str, object]:
        """Return the node's ``hello``, after leaving each node that may be too outdated to know ``keyspace``."""
        hello = self.hello()
        while keyspace not in ClusterFacts(hello).keyspaces:
            if not (self._is_in_minority() and self.move_on()):
                break
            hello = self.hello()
        return hello

    def _is_in_minority(self) -> bool:
        """Return whether the node reaches no majority of the members, so that it may lack a new keyspace."""
        statuses = [node["status"] for node in current_members(typed_topology(self.topology()))]
        return 2 * statuses.count("up") <= len(statuses)

    def _may_repeat(self, operation: Operation) -> bool:
        outcome, keyspace = operation.outcome, operation.params.keyspace
        if operation.kind.startswith("admin.") or not self.candidates:
            return False
        if isinstance(outcome, UnknownKeyspace):
            return self._is_in_minority()
        if not (isinstance(outcome, NoQuorum) and outcome.definite) or (hello := self._first_hello) is None:
            return False
        listed = ClusterFacts(hello).keyspaces.get(keyspace)
        return listed is None or not listed.capabilities.uses_quorums

    @cached_property
    def _first_hello(self) -> Mapping[str, object] | None:
        try:
            return self.hello(deadline_ms=_PROBE_MS)
        except ClientError:
            return None

    @cached_property
    def _further_addresses(self) -> Iterator[str]:
        def probe(address: str) -> tuple[str, frozenset[object]]:
            with Client(address, **self._client_settings.arguments()) as client:
                return address, _reached_members(client, hello)

        hello, reached = self._first_hello or {}, frozenset[object]()
        with ThreadPoolExecutor() as pool:
            probed = [*pool.map(probe, self.candidates)]
        for address, members in probed:
            # The first node that responds is the one that has refused. A node that reaches no further member would
            # refuse too, possibly after a whole deadline.
            if reached and members - reached:
                yield address
            reached |= members


def _reached_members(client: Client, cluster: Mapping[str, object]) -> frozenset[object]:
    """Return the names of a client's node and of the members to which it has a working link.

    The result is empty if the node does not respond, or is not in the cluster of the ``hello`` reply ``cluster``.
    """
    try:
        hello, topology = client.hello(deadline_ms=_PROBE_MS), client.topology(deadline_ms=_PROBE_MS)
    except ClientError:
        return frozenset()
    if any(hello.get(name) != cluster.get(name) for name in ("cluster", "lineage")):
        return frozenset()
    return frozenset(node["name"] for node in typed_topology(topology)["nodes"] if node["status"] == "up")
