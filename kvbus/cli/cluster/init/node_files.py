"""The configuration files of the nodes in the directory of ``kvbus init``: their names, checks and addresses."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from kvbus.cli.cluster.init.machines import HTTP_PORT
from kvbus.config.schema import read_settings, read_toml
from kvbus.core.addresses import is_wildcard, join_address, split_address
from kvbus.errors import ConfigError
from kvbus.local.folder import ClusterFolder
from kvbus.system.paths import glob

CONFIG_FILE = "kvbus.toml"
NUMBERED_CONFIG_FILE = "kvbus-{}.toml"
_NAME = re.compile(r"kvbus(-[1-9][0-9]*)?\.toml")
_OTHERWISE = "or remove the file if no node uses it"

NodeFiles = Mapping[Path, Mapping[str, object]]
"""The contents of each node's configuration file."""


def read_node_files(folder: Path) -> NodeFiles:
    """Read the configuration files in the directories of the machines.

    Raises:
        ConfigError: A file is invalid, or the directory has both plain and numbered files.
    """
    paths = sorted(path for path in glob(folder, "*/kvbus*.toml") if _NAME.fullmatch(path.name))
    plain, numbered = ([path for path in paths if (path.name == CONFIG_FILE) == wanted] for wanted in (True, False))
    if plain and numbered:
        stray, usual = (plain[0], numbered[0]) if len(plain) <= len(numbered) else (numbered[0], plain[0])
        raise ConfigError(
            f"{stray} does not belong to this cluster, whose nodes read files such as {usual}; move its settings to "
            "those files, or remove the file"
        )
    for path in paths:
        try:
            read_settings(path, {})
        except ConfigError as error:
            raise ConfigError(f"{error}, {_OTHERWISE}") from None
    return {path: read_toml(path) for path in paths}


def check_complete(configs: NodeFiles) -> None:
    """Raise ``ConfigError`` if a file lacks a setting from which those of a joining node are derived."""
    has_security = any("security" in each for each in configs.values())
    for path, settings in configs.items():
        cluster = section(settings, "cluster")
        required = {
            "[cluster] name": "name" in cluster,
            "[cluster] initial_members or join": "initial_members" in cluster or "join" in cluster,
            "[security]": "security" in settings or not has_security,
        }
        if missing := [name for name, is_present in required.items() if not is_present]:
            raise ConfigError(f"{path} has no {missing[0]}; restore it from the node's machine, {_OTHERWISE}")


def section(settings: Mapping[str, object], name: str) -> Mapping[str, object]:
    """Return a section of a configuration file. A missing section is empty."""
    return cast("Mapping[str, object]", settings.get(name, {}))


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
