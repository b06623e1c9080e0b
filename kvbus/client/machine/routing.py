"""Which nodes hold a key, from a node's reply to ``topology``. Source: PROTOCOL.md, "Routing"."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast

from kvbus.client.api.member_id import MemberId
from kvbus.client.replies import Fields, MalformedReply
from kvbus.core.membership.addresses import is_wildcard
from kvbus.core.placement.ring import key_hash, partition_of, partition_shift

ANY_NODE = -1
"""The group of what any node can answer."""
NO_GROUPS: Mapping[str, int] = {}
NO_DCS: Mapping[str, str] = {}
_HASH = "mmh3_x64_128"


class RoutingTable:
    """Replica sets by number; keys with the same replicas, in whatever order, share one.

    ``groups[number]`` lists the replicas' client addresses. ``members`` are the nodes by theirs, ``node_ids`` the ids
    of all by name. A node may tell no address: it is reached only by the one that the client was given.
    ``owners[partition]`` holds positions in ``nodes``, the addresses and ids of all. ``raft_groups`` is how many groups
    the partitions of a keyspace share: a group's replicas are those of its first partition. ``dcs`` names each
    address's data centre. ``holders`` are the nodes that own anything, where some own nothing.
    """

    def __init__(
        self,
        epoch: int,
        nodes: Sequence[tuple[str, MemberId]],
        owners: Sequence[Sequence[int]],
        raft_groups: Mapping[str, int] = NO_GROUPS,
        dcs: Mapping[str, str] = NO_DCS,
    ) -> None:
        self.epoch = epoch
        self.dcs = dcs
        self.members = {address: member for address, member in nodes if address}
        self.node_ids = {member.name: member.node_id for _, member in nodes}
        self.groups: list[tuple[str, ...]] = []
        self._shift = partition_shift(len(owners))
        self._group_of: list[int] = []
        numbers: dict[tuple[int, ...], int] = {}
        for row in owners:
            replicas = tuple(sorted(row))
            number = numbers.setdefault(replicas, len(numbers))
            if number == len(self.groups):
                self.groups.append(tuple(nodes[node][0] for node in replicas if nodes[node][0]))
            self._group_of.append(number)
        holders = dict.fromkeys(address for group in self.groups for address in group)
        self.holders = () if holders.keys() >= self.members.keys() else tuple(holders)
        self._runs = {keyspace: len(owners) // count for keyspace, count in raft_groups.items()}

    @classmethod
    def from_reply(cls, reply: Fields) -> RoutingTable:
        """Build the table.

        Raises:
            MalformedReply: the reply lacks something, contradicts itself or uses another hash.
        """
        nodes, owners, epoch = reply.get("nodes"), reply.get("owners"), reply.get("epoch")
        if reply.get("hash") != _HASH or not isinstance(nodes, list) or not isinstance(owners, list):
            raise MalformedReply(f"topology must name the hash {_HASH}, nodes and owners")
        members = [_member(node) for node in cast("list[object]", nodes)]
        dcs = {address: _dc(node) for (address, _), node in zip(members, cast("list[object]", nodes), strict=True)}
        rows = [_row(row, len(members)) for row in cast("list[object]", owners)]
        try:
            return cls(epoch if isinstance(epoch, int) else 0, members, rows, _raft_groups(reply, len(rows)), dcs)
        except ValueError as error:
            raise MalformedReply(str(error)) from error

    def group_of(self, keyspace: str, key: bytes) -> int:
        """Return the number of the key's replica set."""
        if len(self.groups) == 1:
            return 0
        partition = partition_of(key_hash(keyspace, key), self._shift)
        return self._group_of[partition - partition % self._runs.get(keyspace, 1)]


def _raft_groups(reply: Fields, partitions: int) -> dict[str, int]:
    groups = reply.get("raft_groups", {})
    if not isinstance(groups, Mapping):
        raise MalformedReply("raft_groups must be a map")
    found: dict[str, int] = {}
    for keyspace, count in cast("Fields", groups).items():
        if type(count) is not int or not 0 < count <= partitions:
            raise MalformedReply(f"raft_groups must be numbers from 1 to {partitions}")
        found[keyspace] = count
    return found


def _member(node: object) -> tuple[str, MemberId]:
    """Return a node's client address and who it is."""
    fields = cast("Fields", node if isinstance(node, Mapping) else {})
    address = fields.get("client", 0)
    if not isinstance(address, str | None):
        raise MalformedReply("a node of the topology has no client address")
    if address is None or is_wildcard(address):  # An earlier version tells where it listens, which may be everywhere.
        address = ""
    return address, MemberId.from_fields("", fields.get("name"), fields.get("node_id"))


def _dc(node: object) -> str:
    dc = cast("Fields", node).get("dc") if isinstance(node, Mapping) else None
    return dc if isinstance(dc, str) else ""


def _row(row: object, nodes: int) -> list[int]:
    if not isinstance(row, list):
        raise MalformedReply("owners must hold arrays")
    indices: list[int] = []
    for index in cast("list[object]", row):
        if type(index) is not int or not 0 <= index < nodes:
            raise MalformedReply("owners names a node that is not there")
        indices.append(index)
    return indices
