"""The addresses at which Prometheus reaches the nodes that a directory describes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from kvbus.cli.cluster.init.machines import HTTP_PORT
from kvbus.cli.cluster.init.node_files import read_node_files
from kvbus.core.addresses import is_wildcard, join_address, split_address
from kvbus.local.folder import ClusterFolder


def scrape_targets(folder: Path) -> list[str]:
    """Return the HTTP address of each node in the directory of ``kvbus init`` or of a local cluster.

    Raises:
        ConfigError: A node's configuration cannot be read.
    """
    if (local := ClusterFolder(folder)).exists():
        return [node.http for node in local.nodes()]
    return [_http_address(config) for config in read_node_files(folder).values()]


def _http_address(config: Any) -> str:
    address = str(config.get("listen", {}).get("http", f"127.0.0.1:{HTTP_PORT}"))
    if not is_wildcard(address):
        return address
    node, members = config.get("node", {}), config.get("cluster", {}).get("initial_members", ())
    client_address = next((each["client"] for each in members if each["name"] == node.get("name")), "")
    host = node.get("host") or split_address(client_address)[0] or node.get("name")
    return join_address(host, split_address(address)[1])
