"""The cluster's facts: the replies to ``hello`` and ``topology``, with their types and defaults.

A client keeps the latest reply to ``hello`` in :mod:`kvbus.client.machine.facts_cache`. Its calls read that cache with
:func:`kvbus.client.api.procedures.cluster_facts`. Source: PROTOCOL.md, "Operations".
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import NotRequired, TypedDict, cast

from kvbus.core.capabilities import Capabilities, keeps_siblings, keyspace_capabilities
from kvbus.core.indexes.setting import FEW_INDEXES, find_index_conflict
from kvbus.errors import UnknownKeyspace

type _Fields = Mapping[str, object]
_QUOTED_CHARACTERS = 64


class Limits(TypedDict):
    """The size limits that a node enforces."""

    key_bytes: int
    value_bytes: int
    batch_keys: int
    request_bytes: int
    reply_bytes: int
    scan_keys: int


class KeyspaceFacts:
    """A keyspace, as a node has described it.

    Attributes:
        settings: The keyspace's entry in the reply, which omits the settings that have their default.
        replicas: The replication factor.
        own_value_bytes: The keyspace's own limit for a value, or None if the limit of the nodes applies.
        indexes: The definitions of the keyspace's indexes.
        is_paused: Whether a switch of modes has paused the keyspace.
    """

    def __init__(self, hello: _Fields, name: str, settings: _Fields) -> None:
        self._hello, self.name, self.settings = hello, name, settings
        self.mode = str(settings.get("mode"))
        self.replicas = cast("int", settings.get("n"))
        self.placement = str(settings.get("placement", "keys"))
        self.own_value_bytes = cast("int | None", settings.get("value_bytes"))
        self.is_typed = settings.get("typed") is True
        self.is_last_write_wins = settings.get("conflicts") == "newest"
        self.has_history = bool(settings.get("history_ms"))
        self.indexes = cast("Sequence[str]", settings.get("indexes", ()))
        self.is_paused = settings.get("paused") is True

    @cached_property
    def capabilities(self) -> Capabilities:
        """The capabilities of the keyspace's mode."""
        return keyspace_capabilities(self._hello, self.name)

    @property
    def keeps_siblings(self) -> bool:
        return keeps_siblings(self.capabilities, self.settings)

    @property
    def value_bytes(self) -> int:
        """The maximum size of a value."""
        return self.own_value_bytes or cast("Limits", self._hello["limits"])["value_bytes"]

    def find_index_obstacle(self, definition: str) -> str | None:
        """Describe why the keyspace neither has an index nor can get it, and what to do instead, or return None."""
        if definition in self.indexes:
            return None
        if len(self.indexes) >= (limit := cast("int", self._hello.get("max_indexes", FEW_INDEXES))):
            upgrade = ", or upgrade all members" * (limit == FEW_INDEXES)
            return f"a keyspace may have {limit} indexes; remove one with kvbus index drop{upgrade}"
        return find_index_conflict(
            self.mode,
            is_typed=self.is_typed,
            quota_bytes=cast("int", self.settings.get("quota_bytes", 0)),
            partitions=cast("int", self._hello["partitions"]),
        )


class ClusterFacts:
    """A node's reply to ``hello``. It may be outdated, because an operator can add, change and drop keyspaces.

    The constructor accepts any map, because the state machine must survive a reply from any server.

    Attributes:
        keyspaces: The keyspaces that the node knows, by name.
        partitions: The number of partitions, or None if the node has not reported it.
    """

    def __init__(self, hello: _Fields) -> None:
        self._hello = hello
        entries, partitions = _as_map(hello.get("keyspaces")), hello.get("partitions")
        self.keyspaces = {name: KeyspaceFacts(hello, name, _as_map(entry)) for name, entry in entries.items()}
        self.partitions = partitions if type(partitions) is int else None

    @property
    def limits(self) -> Limits:
        return cast("Limits", self._hello["limits"])

    @property
    def time_ms(self) -> int | None:
        """The cluster time of the reply, in milliseconds since 1970, or None if the node does not know it yet."""
        time_ms = cast("float | None", self._hello["time_ms"])
        return None if time_ms is None else int(time_ms)

    def keyspace(self, name: str) -> KeyspaceFacts:
        """Return a keyspace, or raise ``UnknownKeyspace``."""
        if name not in self.keyspaces:
            known = ", ".join(sorted(self.keyspaces))
            raise UnknownKeyspace(f"no keyspace {name[:_QUOTED_CHARACTERS]!r}; there are: {known}")
        return self.keyspaces[name]

    def has_settings_of(self, other: ClusterFacts) -> bool:
        """Return whether two replies, which may come from different nodes, have equal keyspaces, modes and limits."""
        return all(self._hello.get(name) == other._hello.get(name) for name in ("keyspaces", "modes", "limits"))


class NodeEntry(TypedDict):
    """A current or former member. ``status`` is the state of the replying node's link to it, or ``gone``."""

    name: str
    node_id: str | None
    client: str | None
    dc: str
    rack: str
    weight: float
    status: str
    gossip_status: str
    witnesses: Sequence[str]
    leaving: NotRequired[bool]
    witness: NotRequired[bool]


class TopologyReply(TypedDict):
    """A node's reply to ``topology``. ``owners``, ``moving`` and ``leaders`` hold indexes into ``nodes``."""

    epoch: int
    lineage: str
    partitions: int
    nodes: Sequence[NodeEntry]
    owners: Sequence[Sequence[int]]
    moving: Sequence[tuple[int, int | None, int]]
    leaders: NotRequired[Sequence[int | None]]
    raft_keyspaces: NotRequired[Sequence[str]]
    raft_groups: NotRequired[Mapping[str, int]]
    placements: NotRequired[Mapping[str, str]]
    copysets: NotRequired[bool]
    needs_quorums: NotRequired[bool]
    hung: NotRequired[Sequence[str]]
    fences: NotRequired[Sequence[_Fields]]


def typed_topology(reply: _Fields) -> TopologyReply:
    """Give the result of ``topology()`` its type."""
    return cast("TopologyReply", reply)


def current_members(topology: TopologyReply) -> list[NodeEntry]:
    """Return the nodes that have not left the cluster."""
    return [node for node in topology["nodes"] if node["status"] != "gone"]


def _as_map(value: object) -> _Fields:
    return cast("_Fields", value if isinstance(value, Mapping) else {})
