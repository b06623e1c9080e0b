"""The output of ``kvbus init``: one directory per machine, for a new cluster or for joining nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

from kvbus.cli.cluster.init.machines import Machine, check_data_centres
from kvbus.config.loader import load_config
from kvbus.config.schema import read_toml
from kvbus.errors import ConfigError
from kvbus.local.config_files import cluster_name
from kvbus.local.toml_writer import toml_text
from kvbus.security.key_files import CLIENTS_FILE, CLUSTER_FILE, client_grants, cluster_keys
from kvbus.security.new_keys import make_cluster

CONFIG_FILE, UNIT_FILE, KEYS = "kvbus.toml", "kvbus.service", "keys"
_HEADING = "# {}; docs/CONFIGURATION.md has all settings.\n"
_MAX_REPLICAS = 3
# Eight Raft groups suit up to five nodes (CONFIGURATION.md, "Raft groups").
_RAFT_GROUPS, _NODES_PER_GROUP_SET = 8, 5
# More partitions spread the data more evenly over many nodes, but they make scans and repairs slower.
_MANY_NODES, _PARTITIONS_FOR_MANY = 20, 256


@dataclass(frozen=True, slots=True)
class Plan:
    """The files to generate for a set of machines.

    ``shared`` holds the configuration sections that are the same on all ``machines``. ``asked`` holds the addresses of
    the existing nodes through which the machines join, and is empty for a new cluster.
    """

    machines: Sequence[Machine]
    shared: Mapping[str, object]
    join_addresses: Sequence[str] = ()

    @property
    def is_secured(self) -> bool:
        """Whether the nodes read credentials from the directory of their configuration file."""
        return _table(self.shared, "security").get("keys") == "."

    def reuses_keys(self, folder: Path) -> bool:
        """Return whether a new cluster uses credentials that are already in ``folder``."""
        return self.is_secured and not self.join_addresses and (folder / KEYS / CLUSTER_FILE).exists()

    def write(self, folder: Path) -> None:
        """Write either all files or none of them.

        Raises:
            ConfigError: A target path already exists, or the cluster's credentials are missing or unusable.
            OSError: A file cannot be written.
        """
        makes_keys = self.is_secured and not self.join_addresses
        if self.reuses_keys(folder):
            cluster_keys(folder / KEYS)
            client_grants(folder / KEYS)
            makes_keys = False
        names = [machine.name for machine in self.machines]
        if KEYS in names:
            raise ConfigError(
                f"--members: the name {KEYS} is reserved for the credentials directory; choose another name"
            )
        for name in [*names, KEYS] if makes_keys else names:
            if (folder / name).exists():
                raise ConfigError(f"{folder / name} already exists; move it, or choose another --dir")
        if self.is_secured and self.join_addresses and not (folder / KEYS / CLUSTER_FILE).exists():
            raise ConfigError(
                f"{folder / KEYS} has no {CLUSTER_FILE}; restore the cluster's credentials to that directory"
            )
        is_new = not folder.exists()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            with TemporaryDirectory(dir=folder, prefix=".new-") as place:
                if makes_keys:
                    make_cluster(Path(place, KEYS))
                for machine in self.machines:
                    self._write_machine(Path(place, machine.name), machine)
                for made in sorted(Path(place).iterdir()):
                    made.rename(folder / made.name)
        except BaseException:
            if is_new:
                with suppress(OSError):
                    folder.rmdir()
            raise

    def _write_machine(self, place: Path, machine: Machine) -> None:
        place.mkdir()
        settings = toml_text({**machine.own_settings(joins=bool(self.join_addresses)), **self.shared})
        (place / CONFIG_FILE).write_text(_HEADING.format(machine.name) + settings, encoding="utf-8")
        (place / UNIT_FILE).write_bytes(files("kvbus.cli.cluster.init").joinpath(UNIT_FILE).read_bytes())
        if self.is_secured:
            # Use symbolic links, so that the directory has the current credentials whenever it is copied to its
            # machine.
            for name in (CLUSTER_FILE, CLIENTS_FILE):
                (place / name).symlink_to(Path("..", KEYS, name))


def plan(folder: Path, machines: Sequence[Machine], *, insecure: bool, expected_nodes: int | None = None) -> Plan:
    """Plan a new cluster, or plan joining nodes if ``folder`` already contains the files of a cluster.

    Raises:
        ConfigError: An existing file cannot be read, or the nodes cannot join the existing cluster.
    """
    configs = {path: read_toml(path) for path in sorted(folder.glob(f"*/{CONFIG_FILE}"))}
    if not configs:
        name = cluster_name(folder.absolute())
        return Plan(machines, _new_cluster_settings(name, machines, expected_nodes, insecure=insecure))
    if expected_nodes is not None:
        raise ConfigError(
            f"{folder} already contains a cluster, whose partitions and Raft groups cannot change; omit --expect-nodes"
        )
    if insecure:
        raise ConfigError(
            f"{folder} already contains a cluster, and new nodes inherit its security settings; omit --insecure"
        )
    return _join_plan(configs, machines)


def _new_cluster_settings(
    cluster: str, machines: Sequence[Machine], expected_nodes: int | None, *, insecure: bool
) -> Mapping[str, object]:
    if expected_nodes is not None and expected_nodes < len(machines):
        raise ConfigError(f"--expect-nodes must be at least {len(machines)}, the number of machines in --members")
    groups = _RAFT_GROUPS
    while groups * _NODES_PER_GROUP_SET < (expected_nodes or len(machines)) * _RAFT_GROUPS:
        groups *= 2
    partitions = {"partitions": max(_PARTITIONS_FOR_MANY, groups)} if (expected_nodes or 0) >= _MANY_NODES else {}
    dcs = [each.dc for each in machines if each.dc]
    copies = {"replicas": {dc: min(_MAX_REPLICAS, dcs.count(dc)) for dc in dict.fromkeys(dcs)}} if dcs else {}
    members = [each.member() for each in machines]
    placement = {**partitions, "raft_groups": groups, **copies, "copysets": True}
    return {
        "cluster": {"name": cluster, **placement, "initial_members": members},
        "keyspaces": {"default": {"mode": "ap"}},
        "security": {"insecure": True} if insecure else {"keys": "."},
    }


def _join_plan(configs: Mapping[Path, Mapping[str, object]], machines: Sequence[Machine]) -> Plan:
    """Plan joining nodes that have the same settings as the existing nodes."""
    came_later = [load_config(path, {}) for path, each in configs.items() if "join" in _table(each, "cluster")]
    had = next((each for each in configs.values() if "initial_members" in _table(each, "cluster")), None)
    had = had or next(iter(configs.values()))
    cluster = _table(had, "cluster")
    members = cast("Sequence[Mapping[str, str]]", cluster.get("initial_members", ()))
    check_data_centres([*machines, *(Machine(each["name"], "", each.get("dc", "")) for each in members)])
    names = [machine.name for machine in machines]
    # A node that replaced an initial member has a different address. Only that node's own configuration file records
    # the new address.
    clients = {each["name"]: each["client"] for each in members}
    clients |= {member.name: member.client for config in came_later for member in config.members}
    new = {machine.client: machine for machine in machines}
    for owner in (str(_table(each, "node").get("name")) for each in configs.values()):
        if owner not in names and (same := new.get(clients.get(owner, ""))):
            raise ConfigError(f"--members: {same.host} is the address of {owner}; give {same.name} its own address")
    # A new machine may reuse the address of a member that was force-removed.
    asked = [client for name, client in clients.items() if name not in names and client not in new]
    shared = {name: section for name, section in had.items() if name not in ("node", "listen", "cluster")}
    return Plan(machines, {"cluster": {"name": cluster["name"], "join": asked}, **shared}, asked)


def _table(settings: Mapping[str, object], name: str) -> Mapping[str, object]:
    return cast("Mapping[str, object]", settings.get(name, {}))
