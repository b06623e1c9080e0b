"""The lab's observer, which sends requests to individual nodes. It checks each reply and records its latency."""

from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter
from typing import cast

from kvbus.cli.faults.lab import probe
from kvbus.cli.faults.lab.cluster import LabCluster
from kvbus.cli.faults.lab.network import address_of
from kvbus.cli.faults.lab.report import Observation, Outcome, Report, answer_text, check, verdict
from kvbus.client import GetReply, PutReply
from kvbus.core.faults.partition_spec import LinkDirection
from kvbus.errors import ClientError


class Observer:
    """Sends requests for two keys to the nodes of ``cluster`` and records the results in ``report``.

    ``key`` is written and read. ``refused_key`` is used for writes that are rejected or have an unknown outcome. The
    ``network`` attribute describes the current state of the network and labels each recorded row. Every method
    raises ``LabFailed`` if the result is not the expected one.

    The clients run outside the nodes' namespaces, so network partitions do not affect them. Each client connects to a
    single node, so a reply reflects only that node's side of the network partition. The TCP and UDP probes run inside
    the nodes' namespaces.
    """

    def __init__(self, cluster: LabCluster, report: Report, key: bytes, refused_key: bytes) -> None:
        self._cluster = cluster
        self.key = key
        self._refused_key = refused_key
        self._clients = {name: cluster.client(name) for name in cluster.network.names}
        self.network = ""
        self.report = report

    def close(self) -> None:
        """Close the clients."""
        for client in self._clients.values():
            client.close()

    def put(self, through: str, value: bytes, expected: str, *, ctx: bytes | None, w: int | None = None) -> PutReply:
        """Write ``value`` through the node ``through`` with the causal context ``ctx``, and check the outcome."""
        quorum_option = "" if w is None else f" --w {w}"
        action = partial(self._clients[through].put, self.key, value, ctx=ctx, w=w)
        return cast("PutReply", self._run_request(f"put {value.decode()}{quorum_option}", through, action, expected))

    def get(self, through: str, values: Sequence[bytes], expected: str, *, r: int | None = None) -> GetReply:
        """Read the key, and check the outcome and the values."""
        quorum_option = "" if r is None else f" --r {r}"
        action = partial(self._clients[through].get, self.key, r=r)
        reply = cast("GetReply", self._run_request(f"get{quorum_option}", through, action, expected))
        wanted = b", ".join(values).decode()
        check(
            sorted(reply.values) == list(values),
            f"a get through {through} should return {wanted}, but returned {reply.values}",
        )
        return reply

    def check_write_fails(self, through: str, w: int, *expected: str, deadline_ms: int | None = None) -> None:
        """Write through a node that cannot reach ``w`` replicas, and check that the write fails."""
        action = partial(self._clients[through].put, self._refused_key, b"X", w=w, deadline_ms=deadline_ms)
        self._run_request(f"put X --w {w}", through, action, *expected)

    def check_tcp(self, source: str, target: str, expected: bool) -> None:
        """Check whether a TCP connection can be opened from the namespace of ``source`` to the node ``target``."""
        host = address_of(self._cluster.network.names.index(target))
        action = partial(probe.connects, self._cluster.network, source, host, self._cluster.node(target).port())
        self._run_probe(
            f"TCP {source} → {target}", action, expected, "connects", f"no answer in {probe.WAIT_SECONDS:.0f} s"
        )

    def check_udp(self, source: str, target: str, expected: bool) -> None:
        """Check whether a UDP datagram from the namespace of ``source`` reaches the namespace of ``target``."""
        host = address_of(self._cluster.network.names.index(target))
        action = partial(probe.arrives, self._cluster.network, source, target, host)
        self._run_probe(f"UDP {source} → {target}", action, expected, "arrives", "is lost")

    def wait_for_links(
        self, state: str, directions: Sequence[LinkDirection], limit_seconds: float
    ) -> dict[LinkDirection, float]:
        """Wait until each link in ``directions`` has been seen in ``state``. Return the seconds that each took."""
        seen = self._cluster.wait_for(state, directions, limit_seconds)
        late = [f"{name} should see {other} {state}" for name, other in directions if (name, other) not in seen]
        check(not late, f"{', '.join(late)} within {limit_seconds:.0f} s")
        return seen

    def check_link_not_down(self, name: str, other: str) -> None:
        """Check that the node ``name`` does not report its link to ``other`` as down."""
        check(self._cluster.state((name, other)) != "down", f"the link from {name} to {other} should not be down")

    def _run_request(self, tried: str, through: str, action: Callable[[], Outcome], *expected: str) -> Outcome:
        started_at = perf_counter()
        try:
            outcome = action()
        except ClientError as error:
            outcome = error
        answer, ms = answer_text(outcome), (perf_counter() - started_at) * 1000
        self._record(tried, through, answer, round(ms, 1))
        claim = f"{tried} through {through} should return {' or '.join(expected)}, but returned {answer}"
        check(verdict(outcome) in expected, claim)
        return outcome

    def _run_probe(self, tried: str, action: Callable[[], bool], expected: bool, yes: str, no: str) -> None:
        arrived = action()
        self._record(tried, "", yes if arrived else no, None)
        check(arrived == expected, f"{tried}: expected '{yes if expected else no}'")

    def _record(self, tried: str, through: str, answer: str, ms: float | None) -> None:
        self.report.seen.append(Observation(network=self.network, tried=tried, through=through, answer=answer, ms=ms))
