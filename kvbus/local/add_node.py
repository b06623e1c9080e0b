"""Adding nodes to, and removing them from, a running cluster on the local machine."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from shutil import rmtree
from time import sleep
from typing import cast

import tomli_w

from kvbus.config.data_centres import least_populated_dc
from kvbus.config.loader import NodeConfig, load_config
from kvbus.config.schema import read_toml
from kvbus.errors import ConfigError
from kvbus.local.folder import PORTS_PER_NODE, ClusterFolder, LocalNode, planned_node
from kvbus.local.launch import StartedNode, start, wait_until_ready
from kvbus.local.membership import departed, newest_document
from kvbus.local.ports import check_ports
from kvbus.local.process import module_environment
from kvbus.system.folders import write_durably
from kvbus.system.paths import is_dir
from kvbus.system.shell_quoting import shell_word

_LINGER_SECONDS = 2.0
"""How long a decommissioned node keeps running before it is stopped.

The node rejects requests during this time, so that clients learn that it has left before their connections close.
"""


def add_node_and_wait(cluster_folder: ClusterFolder, name: str | None) -> LocalNode:
    """Start a new node that joins the cluster, and wait until it is a member.

    The cluster directory is not locked during the wait, because the members may be waiting for other nodes that have
    yet to be started.

    Raises:
        ConfigError: No node of the cluster is running, the name is in use, or the cluster rejects the node.
    """
    started = add_node_nowait(cluster_folder, name)
    try:
        wait_until_ready([started], [])
    except BaseException:
        # A node that has become a member keeps running, because the other members rely on it.
        if newest_document([started.node]) is None:
            _discard_failed_node(cluster_folder, started)
        raise
    return cluster_folder.node(started.node.name)


def add_node_nowait(cluster_folder: ClusterFolder, name: str | None) -> StartedNode:
    """Start a new node that joins the cluster, without waiting. The errors are as for :func:`add_node_and_wait`."""
    cluster_folder.nodes()  # Check that the cluster exists first, because locking creates the directory.
    with cluster_folder.locked():
        return _launch_new_node(cluster_folder, cluster_folder.nodes(), name)


def next_name(cluster_folder: ClusterFolder, used_names: Collection[str] = ()) -> str:
    """Return a name for the next node that is neither used in the cluster directory nor listed in ``used_names``."""
    return _plan_new_node(cluster_folder, cluster_folder.nodes(), None, used_names).name


def remove_node(cluster_folder: ClusterFolder, name: str) -> LocalNode:
    """Stop a former member and remove it from ``cluster.json``. Its directory is kept.

    Raises:
        ConfigError: There is no such node.
    """
    node = cluster_folder.node(name)
    if node.is_running():
        sleep(_LINGER_SECONDS)
    node.stop()
    with cluster_folder.locked():
        # If this is the last node, keep it in the list as stopped, because the list must not be empty.
        cluster_folder.write(
            [each for each in cluster_folder.nodes() if each.name != name] or [replace(node, pid=None)]
        )
    return node


def _launch_new_node(cluster_folder: ClusterFolder, nodes: list[LocalNode], name: str | None) -> StartedNode:
    former = departed(nodes, newest_document(nodes))
    running = [node for node in nodes if node.is_running() and not node.is_paused() and node not in former]
    if not running:
        raise ConfigError(
            f"no node is running; start the cluster: kvbus cluster up --dir {shell_word(cluster_folder.folder)}"
        )
    node = _plan_new_node(cluster_folder, nodes, name)
    check_ports([node])
    try:
        write_joining_config(node, running, [each for each in nodes if each not in former])
        started = start(node)
    except BaseException:
        rmtree(node.folder, ignore_errors=True)
        raise
    cluster_folder.write([*nodes, replace(node, pid=started.process.pid)])
    return started


def _discard_failed_node(cluster_folder: ClusterFolder, started: StartedNode) -> None:
    """Kill a node that failed to join, remove it from ``cluster.json`` and delete its directory."""
    started.process.kill()
    started.process.wait()
    with cluster_folder.locked():
        cluster_folder.write([each for each in cluster_folder.nodes() if each.name != started.node.name])
    rmtree(started.node.folder, ignore_errors=True)


def _plan_new_node(
    cluster_folder: ClusterFolder, nodes: list[LocalNode], name: str | None, used_names: Collection[str] = ()
) -> LocalNode:
    """Plan a new node with a higher number than all others, so that it reuses no former member's name or ports."""
    taken = {each.name for each in cluster_folder.folder.iterdir()} if is_dir(cluster_folder.folder) else set[str]()
    first_port = min(node.port() for node in nodes)
    number = 1 + max((node.port() - first_port) // PORTS_PER_NODE for node in nodes)
    while f"n{number + 1}" in taken or f"n{number + 1}" in used_names:
        number += 1
    node = planned_node(cluster_folder.folder, number, first_port)
    if name is None:
        return node
    if name in taken:
        raise ConfigError(f"{cluster_folder.folder / name} already exists; choose another name, or delete it")
    folder = cluster_folder.folder.absolute() / name
    return replace(node, name=name, config=str(folder / "config.toml"), data_dir=str(folder / "data"))


def write_joining_config(node: LocalNode, running: list[LocalNode], nodes: Iterable[LocalNode]) -> NodeConfig:
    """Write and return a new node's configuration.

    The configuration is copied from a running node and gets its own name, ports and join addresses. ``nodes`` lists all
    nodes of the cluster, including those that are down.
    """
    template = read_toml(Path(running[0].config))
    dc = _next_dc(list(nodes))
    cluster = cast("Mapping[str, object]", template.get("cluster", {}))
    shared = {key: value for key, value in cluster.items() if key not in ("initial_members", "join")}
    settings = {
        **template,
        "node": {"name": node.name, "data_dir": "data", **({} if dc is None else {"dc": dc})},
        "listen": {"client": node.client, "peer": node.peer, "gossip": node.gossip, "http": node.http},
        "cluster": {**shared, "join": [each.client for each in running]},
    }
    Path(node.data_dir).mkdir(parents=True)
    write_durably(Path(node.config), tomli_w.dumps(settings).encode())
    return load_config(Path(node.config), module_environment())


def _next_dc(nodes: list[LocalNode]) -> str | None:
    """Return the data centre for a new node, or None if ``replicas`` is not set per data centre."""
    configs = [load_config(Path(node.config), module_environment()) for node in nodes]
    replicas = (newest_document(nodes) or configs[0]).replicas
    if isinstance(replicas, int):
        return None
    members = [member for config in configs for member in config.members if member.name == config.name]
    return least_populated_dc((member.dc for member in members if not member.witness), replicas)
