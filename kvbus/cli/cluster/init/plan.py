"""The output of ``kvbus init``: one directory per machine, for a new cluster or for joining nodes."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import cast

import tomli_w

from kvbus.cli.cluster.init.machines import Machine, Node, check_data_centres, nodes_on
from kvbus.cli.cluster.init.node_files import (
    CONFIG_FILE,
    NUMBERED_CONFIG_FILE,
    NodeFiles,
    check_complete,
    read_node_files,
    scrape_targets,
    section,
)
from kvbus.cli.cluster.init.staging import check_absent, staging
from kvbus.cli.cluster.init.templates import (
    MONITORING,
    MOVED_MONITORING,
    has_monitoring_files,
    has_own_targets,
    monitoring_folder,
    write_monitoring,
    write_targets,
)
from kvbus.config.loader import load_config
from kvbus.core.addresses import split_address
from kvbus.core.placement.table import PlacedNode
from kvbus.core.topology.replication_factor import LOCAL_QUORUMS, needs_quorums
from kvbus.errors import ConfigError
from kvbus.local.config_files import cluster_name
from kvbus.security.key_files import CLIENTS_FILE, CLUSTER_FILE, client_grants, cluster_keys
from kvbus.security.new_keys import make_cluster
from kvbus.system.paths import exists

UNIT_FILE, KEYS = "kvbus.service", "keys"
TEMPLATE_UNIT_FILE, TARGET_FILE = "kvbus@.service", "kvbus.target"
_TEMPLATE_CHANGES = {
    "systemctl edit kvbus": "systemctl edit kvbus@",
    "Description=kvbus node": f"Description=kvbus node %i\nPartOf={TARGET_FILE}",
    CONFIG_FILE: NUMBERED_CONFIG_FILE.format("%i"),
    "StateDirectory=kvbus": "StateDirectory=kvbus/%i",
}
"""The replacements that turn the systemd unit into a template unit, whose instance name is the node's number."""
_TARGET = """\
# Starts, stops and restarts all kvbus nodes of this machine.
[Unit]
Description=kvbus nodes
Wants={}

[Install]
WantedBy=multi-user.target
"""
_HEADING = "# {}; docs/reference/configuration.md has all settings.\n"
_MAX_REPLICAS = 3
# Eight Raft groups suit up to five nodes (docs/reference/configuration.md, "Raft groups").
_RAFT_GROUPS, _NODES_PER_GROUP_SET = 8, 5
# Until a cluster has reached its expected size, each node runs many groups, which makes CP keyspaces slower.
_MAX_GROUPS_PER_EXPECTED_SET = 4
# More partitions spread the data more evenly over many nodes, but they make scans and repairs slower.
_MANY_NODES, _PARTITIONS_FOR_MANY = 20, 256


@dataclass(frozen=True, slots=True)
class Plan:
    """The files to generate for a set of machines.

    ``shared`` holds the configuration sections that are the same on all ``nodes``. ``join_addresses`` holds the
    addresses of the existing nodes through which the new ones join, and is empty for a new cluster.

    ``orphans`` names the members of replaced machines that no new node takes over. The directory keeps no record of a
    machine that joined later, so ``may_have_orphans`` says that such a machine may have had more nodes. ``extended``
    names the machines that already run nodes.
    """

    nodes: Sequence[Node]
    shared: Mapping[str, object]
    join_addresses: Sequence[str] = ()
    orphans: Sequence[str] = ()
    may_have_orphans: bool = False
    extended: Sequence[str] = ()

    @property
    def machines(self) -> list[Machine]:
        """The machines on which the nodes run."""
        return list(dict.fromkeys(node.machine for node in self.nodes))

    @property
    def instances(self) -> list[int]:
        """The instance numbers of the systemd template unit. The list is empty if the nodes are not numbered."""
        return sorted({node.number for node in self.nodes if node.number})

    @property
    def is_secured(self) -> bool:
        """Whether the nodes read credentials from the directory of their configuration file."""
        return section(self.shared, "security").get("keys") == "."

    def reuses_keys(self, folder: Path) -> bool:
        """Return whether a new cluster uses credentials that are already in ``folder``."""
        return self.is_secured and not self.join_addresses and exists(folder / KEYS / CLUSTER_FILE)

    def moves_monitoring(self, folder: Path) -> bool:
        """Return whether a new machine takes over the name of the directory that has the monitoring files."""
        return any(each.name == MONITORING for each in self.machines) and has_monitoring_files(folder / MONITORING)

    def write(self, folder: Path) -> None:
        """Write either all files or none of them. Of existing monitoring files, only the list of targets changes.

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
        moves_monitoring = self.moves_monitoring(folder)
        if moves_monitoring and MOVED_MONITORING in names:
            raise ConfigError(f"--members: the monitoring files need the name {MOVED_MONITORING}; choose another name")
        new_names = [MOVED_MONITORING if moves_monitoring and name == MONITORING else name for name in names]
        new_names = [name for name in new_names if name not in self.extended]
        check_absent(folder, [*new_names, KEYS] if makes_keys else new_names)
        if self.is_secured and self.join_addresses and not exists(folder / KEYS / CLUSTER_FILE):
            raise ConfigError(
                f"{folder / KEYS} has no {CLUSTER_FILE}; restore the cluster's credentials to that directory"
            )
        monitoring = folder / MOVED_MONITORING if MONITORING in names else monitoring_folder(folder)
        with staging(folder) as staged:
            if makes_keys:
                make_cluster(staged / KEYS)
            for machine in self.machines:
                self._write_machine(staged / machine.name, machine)
            targets = [*scrape_targets(folder), *scrape_targets(staged)]
            if moves_monitoring:
                (folder / MONITORING).rename(monitoring)
            elif monitoring.name not in names and not exists(monitoring):
                write_monitoring(staged / monitoring.name, targets)
        if has_own_targets(monitoring):
            write_targets(monitoring, targets)

    def _write_machine(self, folder: Path, machine: Machine) -> None:
        folder.mkdir()
        for node in (node for node in self.nodes if node.machine == machine):
            settings = tomli_w.dumps({**node.own_settings(joins=bool(self.join_addresses)), **self.shared})
            (folder / _config_name(node)).write_text(_HEADING.format(node.name) + settings, encoding="utf-8")
        unit = files("kvbus.cli.cluster.init").joinpath(UNIT_FILE).read_text(encoding="utf-8")
        for plain, templated in _TEMPLATE_CHANGES.items() if self.instances else ():
            unit = unit.replace(plain, templated)
        (folder / (TEMPLATE_UNIT_FILE if self.instances else UNIT_FILE)).write_bytes(unit.encode())
        if self.instances:
            instances = (f"kvbus@{number}.service" for number in range(1, max(self.instances) + 1))
            (folder / TARGET_FILE).write_bytes(_TARGET.format(" ".join(instances)).encode())
        if self.is_secured and machine.name not in self.extended:
            # Use symbolic links, so that the directory has the current credentials whenever it is copied to its
            # machine.
            for name in (CLUSTER_FILE, CLIENTS_FILE):
                (folder / name).symlink_to(Path("..", KEYS, name))


def plan(
    folder: Path,
    machines: Sequence[Machine],
    *,
    insecure: bool,
    expected_nodes: int | None = None,
    nodes_per_machine: int | None = None,
) -> Plan:
    """Plan a new cluster, or plan joining nodes if ``folder`` already contains the files of a cluster.

    A machine that already has files gets the nodes that it lacks.

    Raises:
        ConfigError: An existing file cannot be read, or the nodes cannot join the existing cluster.
    """
    configs = read_node_files(folder)
    check_complete(configs)
    plain = any(path.name == CONFIG_FILE for path in configs)
    if plain and (nodes_per_machine or 1) > 1:
        # The existing nodes are all in one rack, and the new machine would be a second rack. Replicas are spread over
        # racks, so the new machine would receive a replica of every key.
        raise ConfigError(f"{folder} contains a cluster with one node per machine; omit --nodes-per-machine")
    usual_count = max(Counter(path.parent for path in configs).values(), default=1)
    count = nodes_per_machine or usual_count
    is_numbered = not plain and (count > 1 or bool(configs))
    nodes = nodes_on(machines, range(1, count + 1) if is_numbered else [0])
    if not configs:
        name = cluster_name(folder.absolute())
        return Plan(nodes, _new_cluster_settings(name, nodes, expected_nodes, insecure=insecure))
    if expected_nodes is not None:
        raise ConfigError(
            f"{folder} already contains a cluster, whose partitions and Raft groups cannot change; omit --expect-nodes"
        )
    if insecure:
        raise ConfigError(
            f"{folder} already contains a cluster, and new nodes inherit its security settings; omit --insecure"
        )
    return _join_plan(configs, _missing_nodes(configs, nodes), has_fewer_nodes=count < usual_count)


def _missing_nodes(configs: NodeFiles, nodes: Sequence[Node]) -> list[Node]:
    """Return the nodes that have no configuration file yet.

    Raises:
        ConfigError: A machine has no such node, or its existing nodes have another address or data centre.
    """
    paths = {(path.parent.name, path.name): path for path in configs}
    existing = {node: path for node in nodes if (path := paths.get((node.machine.name, _config_name(node))))}
    missing = [node for node in nodes if node not in existing]
    for node, path in existing.items():
        if all(each.machine != node.machine for each in missing):
            more = "raise --nodes-per-machine, " if node.number else ""
            raise ConfigError(f"{path.parent} already exists; {more}move it, or choose another --dir")
        config = load_config(path, {})
        member = next(each for each in config.members if each.name == config.name)
        if (member.client, member.dc) != (node.client, node.machine.dc or PlacedNode(name="").dc):
            raise ConfigError(
                f"--members: {node.name} is at {member.client} in data centre {member.dc}; use that address and data "
                f"centre, or remove {path.parent} to replace the machine"
            )
    return missing


def _config_name(node: Node) -> str:
    return NUMBERED_CONFIG_FILE.format(node.number) if node.number else CONFIG_FILE


def _new_cluster_settings(
    cluster: str, nodes: Sequence[Node], expected_nodes: int | None, *, insecure: bool
) -> Mapping[str, object]:
    if expected_nodes is not None and expected_nodes < len(nodes):
        what = "nodes on the machines" if nodes[0].number else "machines"
        raise ConfigError(f"--expect-nodes must be at least {len(nodes)}, the number of {what} in --members")
    groups = _raft_groups(len(nodes), expected_nodes)
    # With one node per machine, the partitions depend only on --expect-nodes. A repeated command, for example after a
    # disaster, must write the number that earlier versions wrote, because an emptied node needs it to rejoin.
    size = expected_nodes or (len(nodes) if nodes[0].number else 0)
    partitions = {"partitions": max(_PARTITIONS_FOR_MANY, groups)} if size >= _MANY_NODES else {}
    dcs = [each.dc for each in dict.fromkeys(node.machine for node in nodes) if each.dc]
    replicas = {"replicas": {dc: min(_MAX_REPLICAS, dcs.count(dc)) for dc in dict.fromkeys(dcs)}} if dcs else {}
    members = [each.member() for each in nodes]
    placement = {**partitions, "raft_groups": groups, **replicas, "copysets": True}
    quorums = LOCAL_QUORUMS if dcs and needs_quorums(replicas["replicas"], dcs) else dict[str, str]()
    return {
        "cluster": {"name": cluster, **placement, "initial_members": members},
        "keyspaces": {"default": {"mode": "ap", **quorums}},
        "security": {"insecure": True} if insecure else {"keys": "."},
    }


def _raft_groups(nodes: int, expected_nodes: int | None) -> int:
    groups = _RAFT_GROUPS
    if expected_nodes is None:
        while groups * _NODES_PER_GROUP_SET < nodes * _RAFT_GROUPS:
            groups *= 2
    else:
        while 2 * groups * _MAX_REPLICAS <= expected_nodes * _MAX_GROUPS_PER_EXPECTED_SET:
            groups *= 2
    return groups


def _join_plan(configs: NodeFiles, nodes: Sequence[Node], *, has_fewer_nodes: bool) -> Plan:
    """Plan joining nodes that have the same settings as the existing nodes."""
    joined_later = [load_config(path, {}) for path, each in configs.items() if "join" in section(each, "cluster")]
    existing = next((each for each in configs.values() if "initial_members" in section(each, "cluster")), None)
    existing = existing or next(iter(configs.values()))
    cluster = section(existing, "cluster")
    members = cast("Sequence[Mapping[str, str]]", cluster.get("initial_members", ()))
    founders = (Machine(each["name"], "", each.get("dc", "")) for each in members)
    check_data_centres([*(node.machine for node in nodes), *founders])
    names = [node.name for node in nodes]
    # A node that replaced an initial member has a different address. Only that node's own configuration file records
    # the new address.
    clients = {each["name"]: each["client"] for each in members}
    clients |= {member.name: member.client for config in joined_later for member in config.members}
    new = {node.client: node.machine for node in nodes}
    owners = [str(section(each, "node")["name"]) for each in configs.values()]
    for owner in owners:
        if owner not in names and (same := new.get(clients.get(owner, ""))):
            raise ConfigError(f"--members: {same.host} is the address of {owner}; give {same.name} its own address")
    # A machine that was replaced by one with fewer nodes leaves members behind that never run again.
    machine_of = {name: name.rpartition("-")[0] for name in clients} if nodes[0].number else {}
    running = {*names, *owners}
    machines = {name.rpartition("-")[0] for name in running}
    dead = [name for name, machine in machine_of.items() if machine in machines and name not in running]
    extended = sorted({node.machine.name for node in nodes if node.number} & {path.parent.name for path in configs})
    replaced = {node.machine.name for node in nodes}.difference(extended)
    # A new machine may reuse the address of a force-removed member, so do not join through a new node's address.
    contacts = [name for name, client in clients.items() if name not in (*names, *dead) and client not in new]
    if nodes[0].number:
        # A joining node waits for each address in turn, so consecutive ones should not fail together.
        contacts.sort(key=lambda name: (name not in owners, split_address(clients[name])[1]))
    join_addresses = [clients[name] for name in contacts]
    shared = {name: table for name, table in existing.items() if name not in ("node", "listen", "cluster")}
    # The members compare these settings. A joining node gets the others of the section from the topology.
    compared = {name: cluster[name] for name in ("name", "leader_dc") if name in cluster}
    return Plan(
        nodes,
        {"cluster": {**compared, "join": join_addresses}, **shared},
        join_addresses,
        orphans=[name for name in dead if machine_of[name] in replaced],
        may_have_orphans=has_fewer_nodes and not replaced <= set(machine_of.values()),
        extended=extended,
    )
