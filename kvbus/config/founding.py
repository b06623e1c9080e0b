"""The first topology that a configuration describes, and the check that it is fit for a new cluster."""

from kvbus.config.loader import NodeConfig
from kvbus.core.topology import Topology
from kvbus.core.topology.shared_machines import find_needless_sharing
from kvbus.ports.disk import NEW_CLUSTER_NAME


def first_topology(config: NodeConfig) -> Topology:
    """Return the topology of a cluster that the members in the file found."""
    return Topology.first(
        members=config.members, partitions=config.partitions, replicas=config.replicas,
        raft_groups=config.raft_groups, copysets=config.copysets,
    )  # fmt: skip


def find_founding_problem(config: NodeConfig) -> str | None:
    """Return why the members in the file must not found a cluster, or None. An existing cluster may still start."""
    if problem := find_needless_sharing(first_topology(config).state):
        return (
            f"In a new cluster, {problem}. To create one, give each machine its own rack in [node] and "
            f"initial_members, and start with data directories that hold only the file {NEW_CLUSTER_NAME}. "
            "A member of an existing cluster must not have that file"
        )
    return None
