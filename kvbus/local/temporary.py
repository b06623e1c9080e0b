"""A cluster of node processes in a temporary directory, which is removed when its owner closes it or dies."""

import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Self

import tomli_w

from kvbus.client import Client
from kvbus.config.data_centres import Sites, cross_dc_links
from kvbus.core.faults.link_rules import MAX_HANG_MS, MAX_MS, PARTITION, Rule
from kvbus.core.faults.partition_spec import LinkDirection
from kvbus.errors import ConfigError
from kvbus.local.add_node import write_joining_config
from kvbus.local.config_files import KEYS, write_configs
from kvbus.local.folder import PORTS_PER_NODE, LocalNode, planned_node
from kvbus.local.launch import StartedNode, start, wait_until_ready
from kvbus.local.ports import PortBlock
from kvbus.local.process import last_line, module_environment
from kvbus.local.watchdog import Watchdog
from kvbus.security.key_files import FIRST_CLIENT

_FAULT_DEADLINE_MS = 2000


class TemporaryCluster:
    """A context manager that starts and stops the node processes ``n1``, ``n2`` and so on.

    Args:
        count: The number of nodes. It is ignored if ``sites`` is given.
        keyspaces: The settings of each keyspace, as in a configuration file. By default there is one AP keyspace named
            "default".
        secure: Whether to secure the cluster. Clients that this object opens then use the admin's credentials.
        sites: The nodes and their data centres, for a cluster with several data centres.
        delay_ms: The round-trip time between data centres, in milliseconds.
    """

    def __init__(
        self,
        count: int = 3,
        keyspaces: Mapping[str, Mapping[str, object]] | None = None,
        *,
        secure: bool = False,
        sites: Sites | None = None,
        delay_ms: int = 0,
    ) -> None:
        count = count if sites is None else len(sites.dcs)
        self._sites, self._delay_ms = sites, delay_ms
        self.dcs: dict[str, str] = {} if sites is None else dict(sites.dcs)
        """The data centre of each node. It is empty unless ``sites`` was given."""
        self._ports = [PortBlock(count)]
        self.folder = Path(tempfile.mkdtemp(prefix="kvbus-"))
        planned = [planned_node(self.folder, number, self._ports[0].base) for number in range(count)]
        self.nodes: dict[str, LocalNode] = {node.name: node for node in planned}
        self._keyspaces = keyspaces
        self._secure = secure
        self.key = ""
        """The path of the admin's credentials file. It is empty if the cluster is not secured."""
        self._created_nodes = count
        self._hung: set[str] = set()
        self._started: dict[str, StartedNode] = {}
        self._watchdog: Watchdog | None = None

    def __enter__(self) -> Self:
        try:
            self._watchdog = Watchdog(self.folder)
            self._write_configs()
            started = [self.launch(name) for name in self.nodes]
            wait_until_ready(started, [])
            self.apply_dc_delay()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def client(self, name: str, *, keyspace: str = "default", deadline_ms: int = 5000) -> Client:
        """Open a client that connects only to the node ``name``, which therefore coordinates all of its requests."""
        address = self.nodes[name].client
        return Client(address, routing="direct", keyspace=keyspace, deadline_ms=deadline_ms, key=self.key)

    def cluster_client(self, *, keyspace: str = "default", deadline_ms: int = 5000) -> Client:
        """Open a client that knows all nodes and routes each request to a replica."""
        addresses = [node.client for node in self.nodes.values()]
        return Client(addresses, keyspace=keyspace, deadline_ms=deadline_ms, key=self.key)

    def start(self, name: str) -> None:
        """Start a stopped node, and wait until it is connected to all running nodes.

        Raises:
            StartError: The node exited, or the wait timed out.
        """
        others = [node for node in self.nodes.values() if node.name != name and node.is_running()]
        wait_until_ready([self.launch(name)], others)

    def launch(self, name: str) -> StartedNode:
        """Start a stopped node without waiting for it."""
        if self.nodes[name].is_running():
            raise ConfigError(f"{name} is already running; kill or stop it before you start it")
        self._hung.discard(name)
        earlier = self._started.get(name)
        if earlier is not None:
            earlier.process.wait()
        started = self._started[name] = start(self.nodes[name])
        self.nodes[name] = replace(started.node, pid=started.process.pid)
        self.watch(started.process.pid, started.node.config)
        return started

    def adopt(self, node: LocalNode) -> None:
        """Adopt a node that other code has started in this directory, so that it is stopped with the cluster."""
        self.nodes[node.name] = node
        if node.pid is not None:
            self.watch(node.pid, node.config)

    def watch(self, pid: int, argument: str) -> None:
        """Kill a process with the cluster. ``argument`` is one of its arguments, which guards against a reused PID."""
        if self._watchdog is not None:
            self._watchdog.watch(pid, argument)

    def add(self) -> str:
        """Start a new node, wait until it is a member, and return its name.

        Raises:
            StartError: The node exited, or the wait timed out.
        """
        running = [node for node in self.nodes.values() if node.is_running()]
        ports = PortBlock(1)
        self._ports.append(ports)
        node = planned_node(self.folder, self._created_nodes, ports.base - PORTS_PER_NODE * self._created_nodes)
        self._created_nodes += 1
        (member,) = write_joining_config(node, running, self.nodes.values()).members
        self.nodes[node.name] = node
        wait_until_ready([self.launch(node.name)], running)
        if self.dcs:
            self.dcs[node.name] = member.dc
            self.apply_dc_delay()
        return node.name

    def remove(self, name: str) -> None:
        """Stop a former member and remove it from ``nodes``."""
        self.nodes.pop(name).stop()
        self.dcs.pop(name, None)
        self._started.pop(name).process.wait()

    def exit_message(self, name: str) -> str | None:
        """Return the last log line of a node whose process has exited, or None if it is still running."""
        started = self._started[name]
        if started.process.poll() is None:
            return None
        return last_line(started.node.log, started.log_start) or f"see {started.node.log}"

    def cut(self, ways: Sequence[LinkDirection]) -> None:
        """Block the traffic in each ``(sender, receiver)`` direction. Both nodes of a link enforce the block."""
        for name in self.nodes:
            self.inject(name, ways, Rule(kind=PARTITION, sides=""))

    def inject(self, name: str, ways: Sequence[LinkDirection], rule: Rule) -> None:
        """Make one node enforce its part of a fault. A delay is added to the delay between data centres."""
        if rule.kind == PARTITION:
            if any(name in way for way in ways):
                self._send_fault_operation(name, "partition", ways)
            return
        remote = cross_dc_links(self.dcs) if rule.kind == "delay" else []
        for way in (way for way in ways if way[0] == name):
            ms = min(rule.ms + (self._delay_ms // 2 if way in remote else 0), MAX_MS)
            self._send_fault_operation(
                name, "fault", [way], kind=rule.kind, chance=rule.chance, ms=ms, jitter_ms=rule.jitter_ms
            )

    def hang(self, name: str) -> None:
        """Block a node's event loop until :meth:`resume` is called, or for an hour.

        Raises:
            ClientError: The node is not running or is paused.
        """
        if name not in self._hung:
            with self.client(name, deadline_ms=_FAULT_DEADLINE_MS) as client:
                client.admin("hang", {"ms": MAX_HANG_MS})
            self._hung.add(name)

    def resume(self, name: str) -> None:
        self.nodes[name].resume()
        self._hung.discard(name)

    def apply_dc_delay(self, *names: str) -> None:
        """Delay the traffic from ``names`` (by default all nodes) to other data centres.

        Call this again after a node restarts, because a node keeps the delay only in memory.
        """
        ways = cross_dc_links(self.dcs) if self._delay_ms else []
        for name in names or self.nodes:
            if outgoing := [way for way in ways if way[0] == name]:
                self._send_fault_operation(name, "fault", outgoing, kind="delay", ms=self._delay_ms // 2)

    def heal(self, *names: str) -> None:
        """Clear the faults of ``names`` (by default all nodes). The delay between data centres remains."""
        for name in names or self.nodes:
            self._send_fault_operation(name, "heal", ())
        self.apply_dc_delay(*names)

    def data_bytes(self) -> int:
        return sum(file.stat().st_size for node in self.nodes.values() for file in Path(node.data_dir).rglob("*"))

    def close(self) -> None:
        """Kill all nodes and remove the directory.

        A graceful shutdown is unnecessary, because the data is discarded.
        """
        for node in self.nodes.values():
            node.kill()
        for started in self._started.values():
            started.process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)
        if self._watchdog is not None:
            self._watchdog.close()
            self._watchdog = None
        for ports in self._ports:
            ports.close()

    def _write_configs(self) -> None:
        extra: Path | None = None
        if self._keyspaces is not None:
            extra = self.folder / "keyspaces.toml"
            tables = {name: dict(settings) for name, settings in self._keyspaces.items()}
            extra.write_text(tomli_w.dumps({"keyspaces": tables}), encoding="utf-8")
        nodes, environ = list(self.nodes.values()), module_environment()
        write_configs(nodes, mode=None, extra=extra, environ=environ, secure=self._secure, sites=self._sites)
        if self._secure:
            self.key = str(self.folder / KEYS / f"{FIRST_CLIENT}.key")

    def _send_fault_operation(self, name: str, operation: str, ways: Sequence[LinkDirection], **fields: object) -> None:
        """Send a fault injection request to a node, unless it is stopped, paused or hung, and so cannot respond."""
        node = self.nodes[name]
        if node.is_running() and not node.is_paused() and name not in self._hung:
            with self.client(name, deadline_ms=_FAULT_DEADLINE_MS) as client:
                client.admin(operation, {"ways": [list(way) for way in ways], **fields} if ways else {})
