"""Loads and validates a node's configuration for :func:`kvbus.runtime.server.run_node`.

``load_config`` reads the file and the given environment once, at start-up. Lower layers read neither.
"""

from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path

from kvbus.config.node_config import Listen, NodeConfig, replication_factor
from kvbus.config.schema import KeyspaceSection, Location, Origin, Settings, read_settings
from kvbus.core.addresses import is_address, is_wildcard, join_address, split_address
from kvbus.core.history import TOO_MANY_PARTITIONS
from kvbus.core.keyspace import ALL_PARTITIONS, Keyspace, space_of
from kvbus.core.keyspace_settings import non_default_settings
from kvbus.core.placement.ring import partition_shift
from kvbus.core.placement.table import load_bounds
from kvbus.core.quorum import DEFAULT_QUORUM
from kvbus.core.topology import Member
from kvbus.core.topology.replication_factor import NO_DEFAULT_QUORUMS, WRITE_QUORUMS, needs_quorums, total_replicas
from kvbus.errors import ConfigError
from kvbus.plugins import engine_plugin, mode_capabilities
from kvbus.ports.engine import EngineSettings
from kvbus.ports.mode import Limits

__all__ = ["Listen", "NodeConfig", "load_config", "replication_factor"]


def load_config(path: Path, environ: Mapping[str, str]) -> NodeConfig:
    """Read and validate the configuration file at ``path``, with overrides from ``environ``.

    A relative ``data_dir`` is resolved against the file's directory. The data directory itself is not accessed.

    Raises:
        ConfigError: The configuration is invalid. The message names the key, its source and the fix.
    """
    settings, origin = read_settings(path, environ)
    return _Validator(settings, origin).config()


class _Validator:
    """Validates the constraints between keys, which pydantic does not check."""

    def __init__(self, settings: Settings, origin: Origin) -> None:
        self._settings = settings
        self._origin = origin

    def config(self) -> NodeConfig:
        settings = self._settings
        if settings.cluster.join is not None and settings.cluster.initial_members is not None:
            raise self._origin.error(
                ("cluster", "join"), "a joining node gets the members from the cluster; remove initial_members"
            )
        if settings.cluster.rejoin and not settings.cluster.join:
            raise self._origin.error(
                ("cluster", "rejoin"), "the node needs members to contact; set [cluster] join as well"
            )
        for address in settings.cluster.join or ():
            self._address(("cluster", "join"), address)
        listen = self._listen()
        members = self._members(listen)
        replicas = self._replicas(members)
        limits = settings.limits
        return NodeConfig(
            name=settings.node.name,
            data_dir=str(self._origin.path.parent.absolute() / settings.node.data_dir),
            listen=listen,
            cluster=settings.cluster.name,
            partitions=settings.cluster.partitions,
            raft_groups=self._raft_groups(),
            copysets=settings.cluster.copysets,
            leader_dc=self._leader_dc(members),
            replicas=replicas,
            members=members,
            keyspaces=self._keyspaces(replicas, replication_factor(replicas, members)),
            default_quorum_keyspaces=self._default_quorum_keyspaces(replicas, members),
            engine=self._engine(),
            repair_seconds=settings.repair.every_s,
            repair_far_bytes_s=settings.repair.between_dcs,
            repair_cpu_share=settings.repair.cpu_share,
            gossip_seconds=settings.gossip.every_s,
            tombstone_grace_seconds=settings.repair.tombstone_grace_s,
            storage=EngineSettings(
                sync=settings.durability.sync,
                interval_ms=settings.durability.interval_ms,
                memory_bytes=settings.storage.memory_budget,
                compression=settings.storage.compression,
                flush_age_s=settings.storage.flush_age_s,
                compaction_bytes_s=settings.storage.compaction_rate,
            ),
            limits=Limits(value_bytes=limits.value_bytes, pending_ops=limits.pending_ops, siblings=limits.siblings),
            insecure=settings.security.insecure,
            keys=str(self._origin.path.parent.absolute() / settings.security.keys) if settings.security.keys else "",
            credentials_removed=self._credentials_removed(),
            faults_enabled=settings.faults.enabled,
            join=tuple(settings.cluster.join or ()),
            rejoin=settings.cluster.rejoin,
            existing=settings.cluster.existing,
            client_domain=settings.node.client_domain or "",
            failure_timeout_ms=settings.node.failure_timeout_ms,
        )

    def _credentials_removed(self) -> bool:
        security = self._settings.security
        if security.credentials_removed and security.keys:
            # A forgotten setting would open the node on the day that its credentials are missing.
            raise self._origin.error(("security", "credentials_removed"), "cannot be combined with keys; remove one")
        return security.credentials_removed

    def _listen(self) -> Listen:
        section = self._settings.listen
        addresses = {"client": section.client, "peer": section.peer, "gossip": section.gossip, "http": section.http}
        used_by: dict[tuple[str, int], str] = {}
        for key, address in addresses.items():
            host, port = self._address(("listen", key), address)
            if (host, port) in used_by:
                raise self._origin.error(
                    ("listen", key),
                    f"{address!r} is also used for {used_by[host, port]}; use a different port for each",
                )
            used_by[host, port] = key
            security = self._settings.security
            if not _is_loopback(host) and not (security.keys or security.insecure):
                raise self._origin.error(
                    ("listen", key),
                    f"{address!r} is open to other machines in plain text; listen on 127.0.0.1, create credentials "
                    "(kvbus keygen) and set [security] keys to their directory, or set [security] insecure = true",
                )
        return Listen(**addresses)

    def _members(self, listen: Listen) -> tuple[Member, ...]:
        node = self._settings.node
        entries = self._settings.cluster.initial_members
        if entries is None:
            return (
                Member(
                    name=node.name, client=self._advertised_address(listen.client, "client"),
                    peer=self._advertised_address(listen.peer, "peer"),
                    gossip=self._advertised_address(listen.gossip, "gossip"),
                    dc=node.dc or "dc1", rack=node.rack or "r1", weight=node.weight or 1.0,
                ),
            )  # fmt: skip
        seen: dict[str, None] = {}
        for number, entry in enumerate(entries):
            for key in ("name", "client", "peer", "gossip"):
                location, value = ("cluster", "initial_members", number, key), str(getattr(entry, key))
                if key != "name":
                    self._address(location, value)
                if value in seen:
                    raise self._origin.error(
                        location, f"{value!r} appears twice; use a different value for each member"
                    )
                seen[value] = None
        this_node = next((entry for entry in entries if entry.name == node.name), None)
        if this_node is None:
            raise self._origin.error(
                ("cluster", "initial_members"),
                f"[node] name {node.name!r} is not among {', '.join(entry.name for entry in entries)}; add it",
            )
        for key in ("dc", "rack", "weight"):
            if getattr(node, key) not in (None, getattr(this_node, key)):
                raise self._origin.error(
                    ("node", key),
                    f"{getattr(node, key)!r} is not {getattr(this_node, key)!r} as in initial_members; make them equal",
                )
        return tuple(Member(**entry.model_dump()) for entry in entries)

    def _advertised_address(self, address: str, key: str) -> str:
        """Return the address that this node advertises when ``initial_members`` is not set."""
        host = self._settings.node.host
        if host is not None:
            return f"tcp://{join_address(host, split_address(address)[1])}"
        if self._settings.cluster.join is not None and is_wildcard(address):
            raise self._origin.error(
                ("listen", key), f"{address!r} is not an address that other nodes can reach; set [node] host"
            )
        return address

    def _replicas(self, members: tuple[Member, ...]) -> int | dict[str, int]:
        cluster = self._settings.cluster
        members = tuple(member for member in members if not member.witness)
        if not members:
            raise self._origin.error(
                ("cluster", "initial_members"), "all members are witnesses; add one that stores data"
            )
        if isinstance(cluster.replicas, dict):
            dcs = sorted({member.dc for member in members})
            if cluster.join is not None:
                # A joining node cannot validate ``replicas``. Only the cluster knows the other members' data centres,
                # and whether this node is a returning witness.
                return cluster.replicas
            for dc in cluster.replicas:
                if dc not in dcs:
                    problem = f"no member is in {dc!r}, only in {', '.join(dcs)}; correct this or the members' dc"
                    raise self._origin.error(("cluster", "replicas"), problem)
        try:
            partition_shift(cluster.partitions)
        except ValueError as error:
            raise self._origin.error(("cluster", "partitions"), str(error)) from None
        try:
            load_bounds(members, partitions=cluster.partitions, replicas=cluster.replicas)
        except ValueError as error:
            raise self._origin.error(("cluster", "replicas"), str(error)) from None
        return cluster.replicas

    def _leader_dc(self, members: tuple[Member, ...]) -> str:
        """Return the preferred data centre for Raft leaders.

        A joining node does not know the members yet, so it does not check that the data centre exists.
        """
        leader_dc, dcs = self._settings.cluster.leader_dc, sorted({member.dc for member in members})
        if leader_dc is not None and leader_dc not in dcs and self._settings.cluster.join is None:
            problem = f"no member is in {leader_dc!r}, only in {', '.join(dcs)}; correct this or the members' dc"
            raise self._origin.error(("cluster", "leader_dc"), problem)
        return leader_dc or ""

    def _raft_groups(self) -> int | None:
        """Return the number of Raft groups, or None for the maximum of one group per partition."""
        groups = self._settings.cluster.raft_groups
        if groups is None:
            return None
        if groups < 1 or groups & (groups - 1):
            problem = f"{groups} groups cannot share the partitions evenly; use a power of two, such as 8"
            raise self._origin.error(("cluster", "raft_groups"), problem)
        return groups if groups < self._settings.cluster.partitions else None

    def _keyspaces(self, replicas: int | dict[str, int], n: int) -> dict[str, Keyspace]:
        total = total_replicas(replicas)
        keyspaces: dict[str, Keyspace] = {}
        numbers: dict[int, str] = {}
        for name, section in self._settings.keyspaces.items():
            self._check_mode(name, section, keyspaces)
            for key, size in (("r", section.r), ("w", section.w)):
                if isinstance(size, int) and size > total:
                    problem = f"a quorum of {size} exceeds N = {total}; use 1 to {total}, or raise [cluster] replicas"
                    raise self._origin.error(("keyspaces", name, key), problem)
            same_hash = numbers.setdefault(space_of(name), name)
            if same_hash != name:
                problem = f"its name has the same hash as that of {same_hash!r}; rename one of the two"
                raise self._origin.error(("keyspaces", name), problem)
            keyspaces[name] = Keyspace(
                name=name,
                mode=section.mode,
                n=n,
                r=section.r or DEFAULT_QUORUM,
                w=section.w or DEFAULT_QUORUM,
                availability=section.availability,
                conflicts=section.conflicts,
                **non_default_settings(section),
            )
        return keyspaces

    def _default_quorum_keyspaces(self, replicas: int | dict[str, int], members: tuple[Member, ...]) -> tuple[str, ...]:
        names = tuple(
            name
            for name, section in self._settings.keyspaces.items()
            if mode_capabilities(section.mode).uses_quorums and None in (section.r, section.w)
        )
        if names and needs_quorums(replicas, (member.dc for member in members if not member.witness)):
            raise self._origin.error(("keyspaces", names[0]), f"{NO_DEFAULT_QUORUMS}; {WRITE_QUORUMS}")
        return names

    def _engine(self) -> str:
        name = self._settings.storage.engine
        try:
            engine_plugin(name)
        except ConfigError as error:
            raise self._origin.error(("storage", "engine"), str(error)) from None
        return name

    def _check_mode(self, name: str, section: KeyspaceSection, earlier: Mapping[str, Keyspace]) -> None:
        try:
            capabilities = mode_capabilities(section.mode)
        except ConfigError as error:
            raise self._origin.error(("keyspaces", name, "mode"), str(error)) from None
        for key, problem in section.unsupported(section.mode, capabilities, is_typed=section.typed):
            raise self._origin.error(("keyspaces", name, key), problem)
        if section.history_ms and self._settings.cluster.partitions == ALL_PARTITIONS:
            raise self._origin.error(("keyspaces", name, "history_ms"), f"{TOO_MANY_PARTITIONS}; remove this setting")
        for other in earlier.values() if capabilities.uses_raft_groups else ():
            if other.mode != section.mode and mode_capabilities(other.mode).uses_raft_groups:
                problem = f"a cluster can have only one mode with Raft groups; use mode {other.mode}"
                raise self._origin.error(("keyspaces", name, "mode"), problem)

    def _address(self, location: Location, address: str) -> tuple[str, int]:
        """Return the host and port. The address must be ASCII and, except for HTTP, start with ``tcp://``."""
        scheme = "" if location[-1] == "http" else "tcp://"
        if not (address.isascii() and address.startswith(scheme) and is_address(address.removeprefix(scheme))):
            raise self._origin.error(location, f"{address!r} is not a valid address; write {scheme}host:port")
        host, port = split_address(address)
        return host, int(port)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
