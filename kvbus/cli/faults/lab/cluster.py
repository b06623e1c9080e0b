"""The lab's cluster: one node process in each network namespace, and queries for the state of their links."""

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from time import monotonic, sleep

from kvbus.cli.faults.lab.network import FOLDER, LAB_VARIABLE, Network, address_of
from kvbus.client import Client
from kvbus.client.facts import typed_topology
from kvbus.core.faults.partition_spec import LinkDirection
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.placement.ring import key_hash, partition_of, partition_shift
from kvbus.errors import ConfigError
from kvbus.local.config_files import write_configs
from kvbus.local.folder import ClusterFolder, LocalNode, planned_node
from kvbus.local.launch import link_states, readiness, start, wait_until_ready

FIRST_PORT = 7400
_POLL_SECONDS = 0.02


class LabCluster:
    """A cluster of ``count`` nodes, each in its own network namespace. The nodes die when this process exits."""

    def __init__(self, count: int) -> None:
        self.network = Network(FOLDER, [f"n{number + 1}" for number in range(count)])
        self.nodes: list[LocalNode] = [
            planned_node(self.network.folder, number, FIRST_PORT, host=address_of(number)) for number in range(count)
        ]

    def start(self, progress: Callable[[int, int], None]) -> None:
        """Build the network, start the nodes and wait until they are all connected to each other.

        Raises:
            ConfigError: The network cannot be built, or a setting in the environment is invalid.
            StartError: A node exited.
        """
        if os.environ.get("KVBUS_SECURITY__KEYS"):
            raise ConfigError("the lab does not support secured clusters; unset KVBUS_SECURITY__KEYS")
        self.network.build()
        write_configs(self.nodes, mode=None, extra=None, environ=os.environ, insecure=True)
        started = [start(node, within=self.network.nsenter_prefix(node.name)) for node in self.nodes]
        self.nodes = [replace(each.node, pid=each.process.pid) for each in started]
        ClusterFolder(self.network.folder).write(self.nodes)
        wait_until_ready(started, [], progress)

    def environment(self) -> dict[str, str]:
        """Return the environment variables for a command that runs in the lab."""
        # Remove KVBUS_DIR and KVBUS_KEY, which belong to another cluster. The lab's nodes use no credentials.
        inherited = {name: value for name, value in os.environ.items() if name not in {"KVBUS_DIR", "KVBUS_KEY"}}
        addresses = ",".join(node.client for node in self.nodes)
        return {**inherited, "KVBUS_CONNECT": addresses, LAB_VARIABLE: str(self.network.folder)}

    def client(self, name: str) -> Client:
        """Open a client that connects only to the node ``name``. Network partitions do not affect this client."""
        return Client(self.node(name).client, routing="direct", key="")

    def node(self, name: str) -> LocalNode:
        return next(node for node in self.nodes if node.name == name)

    def replicas(self, key: bytes) -> list[str]:
        """Return the names of the nodes that own ``key``, in preference order."""
        with self.client(self.nodes[0].name) as client:
            topology = typed_topology(client.topology())
        members = topology["nodes"]
        owners = topology["owners"]
        partition = partition_of(key_hash(DEFAULT_KEYSPACE, key), partition_shift(len(owners)))
        return [members[index]["name"] for index in owners[partition]]

    def state(self, direction: LinkDirection) -> str:
        """Return the state of a link (``up``, ``silent`` or ``down``) as its sending node reports it."""
        return link_states(readiness(self.node(direction[0]).http)).get(direction[1], "")

    def wait_for(
        self, state: str, directions: Sequence[LinkDirection], limit_seconds: float
    ) -> dict[LinkDirection, float]:
        """Wait until each link in ``directions`` has been observed in ``state``, and return the seconds that each took.

        Links that do not reach the state within ``limit_seconds`` are missing from the result.
        """
        started_at = monotonic()
        seen: dict[LinkDirection, float] = {}
        while len(seen) < len(directions) and monotonic() - started_at < limit_seconds:
            for direction in directions:
                if direction not in seen and self.state(direction) == state:
                    seen[direction] = monotonic() - started_at
            sleep(_POLL_SECONDS)
        return seen
