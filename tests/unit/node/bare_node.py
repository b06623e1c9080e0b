"""A node's state machine without a runtime or a simulator."""

from __future__ import annotations

from random import Random

from kvbus.cluster.gossip import Gossip
from kvbus.core.keyspace import Keyspace
from kvbus.core.links import Links
from kvbus.core.metrics import Metrics
from kvbus.core.topology import Member, Topology
from kvbus.core.types import NodeIndex
from kvbus.node.admin import NodeInfo
from kvbus.node.machine import ClusterProtocols, ModeTable, Node
from kvbus.plugins import capabilities_of, engine_plugin
from kvbus.ports.engine import Engine, EngineSettings
from kvbus.ports.mode import Limits, Mode, ModeContext
from kvbus.sim.disk import MemoryDisk
from kvbus.wire.gossip_frames import DigestCodec
from kvbus_modes.ap import MODE
from tests.conformance.example_mode import PrimaryPlugin
from tests.workers import NO_WORKER

CODEC = DigestCodec("c", "")


def node(*plugin_names: str, engine: Engine | None = None) -> Node:
    """Return the first of two members, with one keyspace for each of the named modes."""
    plugins = [plugin for plugin in (MODE, PrimaryPlugin()) if plugin.name in plugin_names]
    keyspaces = {plugin.name: Keyspace(name=plugin.name, mode=plugin.name, n=1) for plugin in plugins}
    members = [Member(name="n1", client="", peer="", gossip=""), Member(name="n2", client="", peer="", gossip="")]
    topology = Topology.first(members=members, partitions=4, replicas=1)
    if engine is None:
        engine = engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=float)
    links, metrics, limits = Links(NodeIndex(0), 2), Metrics(), Limits()
    context = ModeContext(
        me=NodeIndex(0), topology=topology, keyspaces=keyspaces, engine=engine, links=links, limits=limits,
        metrics=metrics, incarnation=1, hold_floor=None,
    )  # fmt: skip
    modes: dict[str, Mode] = {plugin.name: plugin.create(context) for plugin in plugins}
    return Node(
        info=NodeInfo(me=NodeIndex(0), name="n1", cluster="c", version="1.2"),
        context=context,
        mode_table=ModeTable(
            modes=modes,
            frame_modes={kind: plugin.name for plugin in plugins for kind in plugin.frame_kinds},
            operations={plugin.name: plugin.operations for plugin in plugins},
            capabilities={plugin.name: capabilities_of(plugin) for plugin in plugins},
        ),
        protocols=ClusterProtocols(
            gossip=Gossip(
                me=NodeIndex(0),
                incarnation=1,
                rng=Random(0),
                encode=lambda digest, to: CODEC.encode(digest),
                decode=CODEC.decode,
            )
        ),
    )
