"""Warnings about settings that are valid but probably mistakes, shown by ``kvbus check-config`` and at start-up."""

from collections import Counter

from kvbus.config.data_centres import critical_dcs
from kvbus.config.founding import first_topology
from kvbus.config.loader import NodeConfig, replication_factor
from kvbus.config.schema import ClusterSection
from kvbus.core.addresses import is_ip_address, is_wildcard, split_address
from kvbus.core.placement.shared_hosts import host_of, shared_host_warnings
from kvbus.core.topology.replication_factor import total_replicas
from kvbus.plugins import mode_capabilities

_PORTS = ("client", "peer", "gossip")
_MAX_RAFT_GROUPS = 256


def config_warnings(config: NodeConfig) -> list[str]:
    """Return one warning for each setting that is probably a mistake."""
    return [
        *_unusable_addresses(config),
        *address_warnings(config),
        *_replicas(config),
        *_many_raft_groups(config),
        *_shared_hosts(config),
        *_empty_data_centres(config),
        *_critical_data_centres(config),
        *_ignored_quotas(config),
    ]


def address_warnings(config: NodeConfig) -> list[str]:
    """Warn if this node's listen addresses differ from its advertised addresses in ``initial_members``."""
    me = next(member for member in config.members if member.name == config.name)
    pairs = [(key, str(getattr(config.listen, key)), str(getattr(me, key))) for key in _PORTS]
    return [
        f"{me.name} listens at [listen] {key} = {bound!r}, but initial_members advertises {advertised!r}; "
        "make them equal, unless that address is forwarded to this node"
        for key, bound, advertised in pairs
        if not is_wildcard(advertised) and _differ(bound, advertised)
    ]


def _unusable_addresses(config: NodeConfig) -> list[str]:
    """Warn about wildcard addresses in ``initial_members``. They are harmless in a single-node cluster."""
    addresses = [(member.name, key, str(getattr(member, key))) for member in config.members for key in _PORTS]
    return [
        f"initial_members advertises the wildcard address {address!r} for {name}'s {key} port; "
        "use an address that other nodes can reach"
        for name, key, address in addresses
        if len(config.members) > 1 and is_wildcard(address)
    ]


def _differ(bound: str, advertised: str) -> bool:
    """Return whether traffic to the address ``advertised`` needs forwarding to reach ``bound``.

    Host names are not resolved.
    """
    (host, port), (advertised_host, advertised_port) = split_address(bound), split_address(advertised)
    if port != advertised_port:
        return True
    return not is_wildcard(bound) and is_ip_address(host) and is_ip_address(advertised_host) and host != advertised_host


def _replicas(config: NodeConfig) -> list[str]:
    configured = total_replicas(config.replicas)
    effective, members = replication_factor(config.replicas, config.members), len(config.members)
    # Most users start with a single node, which should not warn about the default replication factor.
    if effective == configured or (members == 1 and config.replicas == ClusterSection().replicas):
        return []
    return [
        f"[cluster] replicas asks for {configured} replicas of each key, but the members can hold only {effective}; "
        "add members, or lower the replication factor"
    ]


def _many_raft_groups(config: NodeConfig) -> list[str]:
    """Warn even without a CP keyspace, because the number cannot be changed when the first one is added."""
    groups = config.raft_groups or config.partitions
    if groups <= _MAX_RAFT_GROUPS or config.join:
        return []
    return [
        f"CP keyspaces get {groups} Raft groups, each of which uses CPU time and memory even while it is idle; set "
        "[cluster] raft_groups to 64 or less before the cluster's first start, because it cannot be changed later"
    ]


def _ignored_quotas(config: NodeConfig) -> list[str]:
    return [
        f"the rocks engine does not enforce the quota of keyspace {name}; remove quota_bytes, or use the lsm engine"
        for name, keyspace in config.keyspaces.items()
        if keyspace.quota_bytes and config.engine.lower() == "rocks"
    ]


def _shared_hosts(config: NodeConfig) -> list[str]:
    """Warn if the initial placement puts several replicas of a partition on one host."""
    hosts = [host for member in config.members if (host := host_of(member.client))]
    if len(set(hosts)) == len(hosts):
        return []
    first = first_topology(config)
    return shared_host_warnings([host_of(member.client) for member in first.members], first.owners)


def _empty_data_centres(config: NodeConfig) -> list[str]:
    """Warn about data centres that have members but no replicas."""
    if isinstance(config.replicas, int):
        return []
    empty = sorted({member.dc for member in config.members if not member.witness} - config.replicas.keys())
    return [
        f"[cluster] replicas has no entry for {dc}, so members there hold no data; add {dc} if they should"
        for dc in empty
    ]


def _critical_data_centres(config: NodeConfig) -> list[str]:
    """Warn about data centres whose loss would leave CP keyspaces without a majority."""
    cp_keyspaces = sorted(
        name for name, keyspace in config.keyspaces.items() if mode_capabilities(keyspace.mode).uses_raft_groups
    )
    if isinstance(config.replicas, int) or len(config.replicas) == 1 or config.join or not cp_keyspaces:
        return []
    votes = Counter(config.replicas) + Counter(member.dc for member in config.members if member.witness)
    critical = critical_dcs(votes)
    if not critical:
        return []
    advice = "" if len(votes) > 2 else "; a member with witness = true in a third data centre can break the tie"
    return [
        f"without {' or without '.join(critical)} no majority is left for the "
        f"CP keyspace{'s' * (len(cp_keyspaces) > 1)} {', '.join(cp_keyspaces)}: "
        f"reads and writes there are rejected until the data centre recovers{advice}"
    ]
