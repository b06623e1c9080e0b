"""A node's state machine without a runtime or a simulator."""

from kvbus.config.loader import Listen, NodeConfig
from kvbus.core.keyspace import Keyspace
from kvbus.core.metrics import Metrics
from kvbus.core.topology import Member, Topology
from kvbus.identity.node_file import NodeIdentity
from kvbus.node.assembly import assemble
from kvbus.node.machine import Node
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import Engine, EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus_modes import ap, cp
from tests.conformance.example_mode import PrimaryPlugin
from tests.workers import NO_WORKER


def node(*plugin_names: str, engine: Engine | None = None) -> Node:
    """Return the first of two members, with one keyspace for each of the named modes."""
    plugins = {plugin.name: plugin for plugin in (ap.MODE, cp.MODE, PrimaryPlugin())}
    members = [Member(name="n1", client="", peer="", gossip=""), Member(name="n2", client="", peer="", gossip="")]
    config = NodeConfig(
        name="n1", data_dir="", listen=Listen(client="", peer="", gossip="", http=""), cluster="c",
        partitions=4, replicas=1, members=tuple(members),
        keyspaces={name: Keyspace(name=name, mode=name, n=1) for name in plugin_names},
    )  # fmt: skip
    topology = Topology.first(members=members, partitions=4, replicas=1)
    identity = NodeIdentity(cluster="c", name="n1", layout="", node_id="", incarnation=1, joined=True)
    if engine is None:
        engine = engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=float)
    return assemble(config, topology, identity, engine, Metrics(), find_mode=plugins.__getitem__).node
