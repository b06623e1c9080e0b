"""Another node for a running cluster on this machine."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from shutil import rmtree
from time import sleep
from typing import cast

from kvbus.config.data_centres import emptiest
from kvbus.config.loader import NodeConfig, load_config
from kvbus.config.schema import read_toml
from kvbus.errors import ConfigError
from kvbus.local.folder import PORTS_A_NODE, ClusterFolder, LocalNode, planned_node
from kvbus.local.launch import Started, start, wait_until_ready
from kvbus.local.membership import departed, newest_document
from kvbus.local.ports import check_ports
from kvbus.local.toml_writer import toml_text
from kvbus.system.shell_quoting import shell_word

_LINGER_SECONDS = 2.0
"""How long a node that has left goes on refusing requests: so clients hear of it before their connections end."""


def start_another(place: ClusterFolder, name: str | None) -> LocalNode:
    """Start a new node that joins the others, and wait until it is a member.

    Others may be started meanwhile: it may be them that the members wait for.

    Raises:
        ConfigError: no node of the cluster runs, the name is taken, or the cluster refuses the node.
    """
    place.nodes()  # Nothing is made where there is no cluster.
    with place.changing():
        nodes = place.nodes()
        started = _begun(place, nodes, name)
    try:
        wait_until_ready([started], [], lambda done, total: None)
    except BaseException:
        # A member goes on, as the others count on it.
        if newest_document([started.node]) is None:
            _forget(place, started)
        raise
    return place.node(started.node.name)


def begin_another(place: ClusterFolder, name: str) -> None:
    """Start a new node that joins the others by itself, and wait for nothing; raise as :func:`start_another`."""
    place.nodes()
    with place.changing():
        _begun(place, place.nodes(), name)


def next_name(place: ClusterFolder, had: Collection[str] = ()) -> str:
    """Return the name of the next new node: none of those in the folder, and none that was ``had`` already."""
    return _planned(place, place.nodes(), None, had).name


def stop_for_good(place: ClusterFolder, name: str) -> LocalNode:
    """Stop a node that is no member any more, and take it off the list; its folder stays.

    Raises:
        ConfigError: there is no such node.
    """
    node = place.node(name)
    if node.is_running():
        sleep(_LINGER_SECONDS)
    node.stop()
    with place.changing():
        # The last one of a folder stays on the list, which must not be empty.
        place.write([each for each in place.nodes() if each.name != name] or [replace(node, pid=None)])
    return node


def _begun(place: ClusterFolder, nodes: list[LocalNode], name: str | None) -> Started:
    gone = departed(nodes, newest_document(nodes))
    running = [node for node in nodes if node.is_running() and not node.is_paused() and node not in gone]
    if not running:
        raise ConfigError(f"no node runs; start them: kvbus cluster up --dir {shell_word(place.folder)}")
    node = _planned(place, nodes, name)
    check_ports([node])
    try:
        write_joining_config(node, running, [each for each in nodes if each not in gone])
        started = start(node)
    except BaseException:
        rmtree(node.folder, ignore_errors=True)
        raise
    place.write([*nodes, replace(node, pid=started.process.pid)])
    return started


def _forget(place: ClusterFolder, started: Started) -> None:
    """End and remove a node that did not become a member, with its folder."""
    started.process.kill()
    started.process.wait()
    with place.changing():
        place.write([each for each in place.nodes() if each.name != started.node.name])
    rmtree(started.node.folder, ignore_errors=True)


def _planned(place: ClusterFolder, nodes: list[LocalNode], name: str | None, had: Collection[str] = ()) -> LocalNode:
    """Return the new node behind all others: a name or port of one that has left is not given again."""
    taken = {each.name for each in place.folder.iterdir()} if place.folder.is_dir() else set[str]()
    first_port = min(_port(node) for node in nodes)
    number = 1 + max((_port(node) - first_port) // PORTS_A_NODE for node in nodes)
    while f"n{number + 1}" in taken or f"n{number + 1}" in had:
        number += 1
    node = planned_node(place.folder, number, first_port)
    if name is None:
        return node
    if name in taken:
        raise ConfigError(f"{place.folder / name} is there already; choose another name, or delete it")
    folder = place.folder.absolute() / name
    return replace(node, name=name, config=str(folder / "config.toml"), data_dir=str(folder / "data"))


def _port(node: LocalNode) -> int:
    return int(node.client.rpartition(":")[2])


def write_joining_config(node: LocalNode, running: list[LocalNode], nodes: Iterable[LocalNode]) -> NodeConfig:
    """Write and return the new node's configuration: that of another one, but with its own name, and whom to ask.

    ``nodes`` are all of the cluster, also those that are down.
    """
    beside = read_toml(Path(running[0].config))
    dc = _next_dc(nodes)
    cluster = cast("Mapping[str, object]", beside.get("cluster", {}))
    shared = {key: value for key, value in cluster.items() if key not in ("initial_members", "join")}
    settings = {
        **beside,
        "node": {"name": node.name, "data_dir": "data", **({} if dc is None else {"dc": dc})},
        "listen": {"client": node.client, "peer": node.peer, "gossip": node.gossip, "http": node.http},
        "cluster": {**shared, "join": [each.client for each in running]},
    }
    Path(node.data_dir).mkdir(parents=True)
    Path(node.config).write_text(toml_text(settings), encoding="utf-8")
    return load_config(Path(node.config), os.environ)


def _next_dc(nodes: Iterable[LocalNode]) -> str | None:
    """Return the new node's data centre, where ``replicas`` names some."""
    configs = [load_config(Path(node.config), os.environ) for node in nodes]
    replicas = configs[0].replicas
    if isinstance(replicas, int):
        return None
    members = [member for config in configs for member in config.members if member.name == config.name]
    return emptiest((member.dc for member in members if not member.witness), replicas)
