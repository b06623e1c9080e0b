"""The client of a command, which leaves a node that is on the minority side of a network partition."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

from kvbus.client import Client
from kvbus.client.api.operation import Operation
from kvbus.core.capabilities import keyspace_capabilities
from kvbus.errors import ClientError, NoQuorum

_PROBE_MS = 2000


class FailoverClient(Client):
    """A client that repeats a request on a further node after a definite ``no_quorum``, and then stays there.

    A request to an AP keyspace is not repeated, because the user chooses its coordinator by the order of the addresses.

    Attributes:
        candidates: The addresses to examine, each at most once, beginning with the client's own first one.
    """

    candidates: Iterator[str] = iter(())
    _reached: frozenset[object] = frozenset()
    _successor: Client | None = None

    def close(self) -> None:
        if self._successor is not None:
            self._successor.close()
        super().close()

    def _run(self, operations: Sequence[Operation], *arguments: Any, **options: Any) -> None:
        Client._run(self._successor or self, operations, *arguments, **options)
        for each in operations:
            while isinstance(each.outcome, NoQuorum) and each.outcome.definite and (successor := self._move_on(each)):
                attempt = Operation(each.kind, each.params, each.key, each.value, each.ctx)
                successor._run([attempt])
                each.outcome = attempt.outcome

    def _move_on(self, refused: Operation) -> Client | None:
        """Move to the next node that may serve an operation. Return its client, or None if the refusal is final."""
        probe_ms = min(refused.params.deadline_ms, _PROBE_MS)
        try:
            hello = self.hello(deadline_ms=probe_ms)
        except ClientError:
            return None
        if not refused.kind.startswith("admin.") and keyspace_capabilities(hello, refused.params.keyspace).uses_quorums:
            return None
        for address in self.candidates:
            candidate = Client(address, **self._client_settings.arguments())
            earlier = self._reached
            self._reached |= _reached_members(candidate, hello, probe_ms)
            # The first node that responds is the one that has refused. A node that reaches no further member would
            # refuse too, possibly after a whole deadline.
            if earlier and self._reached != earlier:
                if self._successor is not None:
                    self._successor.close()
                self._successor = candidate
                return candidate
            candidate.close()
        return None


def _reached_members(client: Client, cluster: Mapping[str, object], deadline_ms: int) -> frozenset[object]:
    """Return the names of a client's node and of the members to which it has a working link.

    The result is empty if the node does not respond, or is not in the cluster of the ``hello`` reply ``cluster``.
    """
    try:
        hello, topology = client.hello(deadline_ms=deadline_ms), client.topology(deadline_ms=deadline_ms)
    except ClientError:
        return frozenset()
    if any(hello.get(name) != cluster.get(name) for name in ("cluster", "lineage")):
        return frozenset()
    nodes = cast("Sequence[Mapping[str, object]]", topology["nodes"])
    return frozenset(node["name"] for node in nodes if node["status"] == "up")
