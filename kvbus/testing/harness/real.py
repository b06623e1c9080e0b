"""The fixture's implementation for real node processes, which listen on the loopback interface."""

from collections.abc import Callable, Mapping, Sequence
from itertools import count
from random import Random
from time import monotonic, sleep
from typing import cast

from kvbus.client import Client
from kvbus.client.url import DIRECT_ROUTING
from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ClientError
from kvbus.local.folder import LocalNode
from kvbus.local.launch import StartError, readiness
from kvbus.local.temporary import TemporaryCluster
from kvbus.testing.convergence import digests_converged
from kvbus.testing.harness.cluster import Cluster, LinkFault
from kvbus.testing.harness.gateway import Gateway

_ADMIN_DEADLINE_MS = 2000
_START_SECONDS = 30.0
_STEADY_SECONDS = 0.5


class RealCluster(Cluster):
    """A cluster of node processes in a temporary directory.

    The nodes themselves enforce network partitions, so clients can always reach every node.

    Args:
        nodes: The number of nodes, or their layout in data centres.
        keyspaces: The settings of each keyspace, as in a configuration file.
        secure: Whether to start a secured cluster.
        delay_ms: The round-trip time between data centres, in milliseconds.
        seed: The seed that chooses the random faults.

    Raises:
        ConfigError: The settings of a keyspace are invalid.
        StartError: A node did not start.
    """

    def __init__(
        self,
        nodes: int | Sites,
        keyspaces: Mapping[str, Mapping[str, object]],
        *,
        secure: bool = False,
        delay_ms: int = 0,
        seed: int = 0,
    ) -> None:
        sites = nodes if isinstance(nodes, Sites) else None
        size = nodes if isinstance(nodes, int) else len(nodes.dcs)
        self._processes = TemporaryCluster(size, keyspaces, secure=secure, sites=sites, delay_ms=delay_ms).__enter__()
        self._keyspaces = list(keyspaces)
        self._gateway_numbers = count(1)
        self._lost: tuple[object, ...] = ()
        self._steady_since = 0.0
        super().__init__(list(self._processes.nodes))
        self.key, self._fault_rng = self._processes.key, Random(f"faults {seed}")
        try:
            self._wait(self._describe_learners, _START_SECONDS)
        except BaseException:
            self.close()
            raise

    @property
    def addresses(self) -> list[str]:
        """The client addresses of the nodes, as ``tcp://host:port``. Use :meth:`url` to keep a client on one node."""
        return [node.client for node in self._processes.nodes.values()]

    def client(self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE, deadline_ms: int = 5000) -> Client:
        """Open a blocking client that is closed with the cluster. See :meth:`Cluster.client`."""
        if name is not None:
            self._node(name)
            client = self._processes.client(name, keyspace=keyspace, deadline_ms=deadline_ms)
        else:
            client = self._processes.cluster_client(keyspace=keyspace, deadline_ms=deadline_ms)
        self._opened.append(client)
        return client

    def url(self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE) -> str:
        """Return a URL for an application's own client. See :meth:`Cluster.url`."""
        hosts = self._joined_addresses(name).replace("tcp://", "")
        return f"kvbus://{hosts}/{keyspace}{'' if name is None else DIRECT_ROUTING}"

    def gateway(
        self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE, options: Sequence[str] = ()
    ) -> Gateway:
        """Start a gateway that is stopped with the cluster. See :meth:`Cluster.gateway`."""
        addresses, routing = self._joined_addresses(name), "topology" if name is None else "direct"
        arguments = ["--connect", addresses, "--routing", routing, "--db", f"0={keyspace}", *options]
        gateway = Gateway(arguments, self.key, self._processes.folder / f"gateway{next(self._gateway_numbers)}.log")
        self._opened.append(gateway)
        self._processes.watch(gateway.pid, addresses)
        gateway.wait_listening()
        return gateway

    def kill(self, name: str) -> None:
        """Crash a node (SIGKILL)."""
        self._node(name).kill()

    def stop(self, name: str) -> None:
        """Shut a node down cleanly (SIGTERM), and wait until it has exited."""
        self._node(name).stop()

    def start(self, name: str) -> None:
        """Start a node, wait until it serves requests, and apply the active faults to it."""
        self._node(name)
        self._processes.launch(name)
        self._wait(lambda: self._describe_not_ready(name), _START_SECONDS)
        self._processes.apply_dc_delay(name)
        self._apply_link_faults_at(name)

    def is_up(self, name: str) -> bool:
        """Return whether a node's process exists, even if it is paused."""
        return self._node(name).is_running()

    def resume(self, name: str) -> None:
        """Resume a paused or hung node (SIGCONT), and apply the active faults to it."""
        self._processes.resume(self._node(name).name)
        self._reapply_link_faults_at(name)

    def sleep(self, seconds: float) -> None:
        """Sleep in real time."""
        sleep(seconds)

    def now(self) -> float:
        """Return the monotonic clock, in seconds."""
        return monotonic()

    def close(self) -> None:
        """Close the clients and gateways, stop the nodes and delete their data."""
        try:
            self._close_opened()
        finally:
            self._processes.close()

    def _node(self, name: str) -> LocalNode:
        self._check(name)
        return self._processes.nodes[name]

    def _joined_addresses(self, name: str | None) -> str:
        return ",".join(self.addresses) if name is None else self._node(name).client

    def _join(self) -> str:
        return self._processes.add()

    def _remove_node(self, name: str) -> None:
        self._processes.remove(name)

    def _dcs(self) -> Mapping[str, str]:
        return self._processes.dcs

    def _apply(self, fault: LinkFault) -> None:
        for name in self.names:
            self._processes.inject(name, *fault)

    def _reapply_link_faults(self) -> None:
        # Both ends of a link enforce a network partition, so it holds while one node at a time is healed.
        for name in self.names:
            self._reapply_link_faults_at(name)

    def _reapply_link_faults_at(self, name: str) -> None:
        self._processes.heal(name)
        self._apply_link_faults_at(name)

    def _apply_link_faults_at(self, name: str) -> None:
        # The thread of a flapping link may change the faults meanwhile.
        for fault in list(self._link_faults.values()):
            self._processes.inject(name, *fault)

    def _pause(self, name: str) -> None:
        self._node(name).pause()

    def _hang(self, name: str) -> None:
        self._processes.hang(self._node(name).name)

    def _describe_not_ready(self, name: str) -> str:
        message = self._processes.exit_message(name)
        if message is not None:
            raise StartError(f"{name} exited during start-up: {message}")
        return "" if readiness(self._node(name).http) else f"{name} is not serving requests"

    def _wait(self, problem: Callable[[], str], timeout_s: float) -> None:
        self._steady_since = monotonic()
        super()._wait(problem, timeout_s)

    def _describe_down_links(self) -> str:
        for name in self.names:
            members = readiness(self._node(name).http).get("members")
            if not isinstance(members, dict):
                return f"{name} does not answer"
            states = cast("Mapping[str, object]", members)
            unlinked = [other for other in self.names if states.get(other) != "up"]
            if unlinked:
                return f"{name} has no link to {', '.join(unlinked)}"
        return self._describe_recent_link_loss()

    def _describe_recent_link_loss(self) -> str:
        """Return a message if a link was lost recently, and an empty string otherwise.

        A node that was paused needs time to detect its lost links, and reports them as up until then.
        """
        try:
            lost = tuple(self._stats(name)["links_lost_total"] for name in self.names)
        except ClientError as error:
            return str(error)
        if lost != self._lost:
            self._lost, self._steady_since = lost, monotonic()
        return "" if monotonic() - self._steady_since >= _STEADY_SECONDS else "links were lost a moment ago"

    def _stats(self, name: str) -> Mapping[str, object]:
        with self._processes.client(name, deadline_ms=_ADMIN_DEADLINE_MS) as client:
            return client.stats()

    def _describe_divergence(self) -> str:
        for keyspace in self._keyspaces:
            try:
                digests = {name: self._digests(name, keyspace) for name in self.names}
            except ClientError as error:
                return str(error)
            verdict = digests_converged(digests)
            if verdict.ok is False:
                return f"keyspace {keyspace}: {verdict.reason}"
        return ""

    def _digests(self, name: str, keyspace: str) -> dict[int, str]:
        with self._processes.client(name, keyspace=keyspace, deadline_ms=_ADMIN_DEADLINE_MS) as client:
            reported = cast("Mapping[str, str]", client.admin("digests")["digests"])
        return {int(partition): digest for partition, digest in reported.items()}
