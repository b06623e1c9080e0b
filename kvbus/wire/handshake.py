"""Who may open a link: judges a peer's hello. Source: PEER_PROTOCOL.md, "Handshake"."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.wire.peer_frames import PEER_PROTOCOL_VERSION, Hello

INCARNATION_SECONDS = 15
"""A new data directory's first incarnation is the time since 2025 in these."""
_MAX_FORMER_IDS = 32
"""Keeps a hello well below its size limit."""


class Known(NamedTuple):
    """What this node remembers of a member: the id of its data directory and its highest incarnation."""

    node_id: str
    incarnation: int


class Refusal(NamedTuple):
    """Why a hello is refused. One that ``fences`` says that the process behind it is not the member that it names.

    ``has_left`` says that the member was given up or has left, whatever it knows itself.
    """

    reason: str
    fences: bool = False
    has_left: bool = False


class Handshake:
    """Compares hellos with this node's own and with what it remembers.

    ``known`` is durable: a member whose data directory was emptied or replaced comes with another id. It is accepted if
    its incarnation is higher, so that it gives no version number a second time, and told that it lacks what it had. So
    are ``joined``, whether a peer has ever accepted this node with the data directory that it has, and ``filling``,
    whether it was told that and has not got everything back yet. A copy of a data directory, put in its place, lacks
    what came after it if the member was started since: then peers have met a later incarnation than it knows of.

    ``former_ids`` is durable too. It lists the ids of replaced data directories, and members pass it on in their
    hellos. A restored backup is recognized by it even if no directory from the time of the backup is left.
    """

    def __init__(
        self,
        own: Hello,
        members: Mapping[str, NodeIndex],
        known: Mapping[str, Known],
        *,
        joined: bool,
        filling: bool = False,
        topology: Topology | None = None,
    ) -> None:
        self._own = own
        self._members = members
        self._topology = topology
        self._ids = dict(members)
        self.known = dict(known)
        # The features in each member's latest accepted hello.
        self.features: dict[str, tuple[str, ...]] = {}
        self.joined = joined
        self.filling = filling
        # Of which incarnation's directory this one is a copy, until a peer has heard it.
        self.copy_of = own.copy_of
        self.former_ids = own.former_ids
        self._was_filled = False
        # The incarnations with which members came whose data directories replace others.
        self._replaced: dict[str, int] = {}

    @property
    def own(self) -> Hello:
        """This node's own hello."""
        return replace(self._own, joined=self.joined, epoch=self._epoch, former_ids=self.former_ids)

    @property
    def _epoch(self) -> int:
        return self._own.epoch if self._topology is None else self._topology.epoch

    def renewed(self) -> None:
        """Follow a newer topology: what was known of a member is not true of a later one of the same name."""
        for name in [each for each in self.known if self._members.get(each) != self._ids.get(each)]:
            del self.known[name]
            self._replaced.pop(name, None)
            self.features.pop(name, None)
        self._ids = dict(self._members)

    def hello_to(self, member: str) -> Hello:
        """Return this node's hello to ``member``."""
        known = self.known.get(member)
        return replace(self.own, to=member, knows="" if known is None else known.node_id)

    def judge(self, hello: Hello) -> Refusal | None:
        """Return why the hello is refused, or None; an accepted one is remembered."""
        own = self._own
        if hello.version != PEER_PROTOCOL_VERSION:
            return Refusal(
                f"peer protocol {hello.version}, this node speaks {PEER_PROTOCOL_VERSION}; upgrade the older node"
            )
        if hello.cluster != own.cluster:
            return Refusal(
                f"cluster {hello.cluster!r} is not {own.cluster!r}; correct [cluster] name or the member addresses"
            )
        if hello.to not in ("", own.name):
            return Refusal(f"this is {own.name}, not {hello.to}; correct the address of {hello.to}")
        if hello.epoch > self._epoch and not self._is_member(hello.name):
            return Refusal(
                f"{hello.name} has joined under a topology that {own.name} has yet to hear of; if no member that it "
                f"knows is left, start {own.name} with an empty data directory and [cluster] join"
            )
        if hello.name not in self._members or hello.name == own.name:
            return Refusal(f"{hello.name!r} is no other member of this cluster; correct [cluster] initial_members")
        if not self._is_member(hello.name):
            return Refusal(
                f"{hello.name} is no member any more; let it join anew with an empty data directory",
                fences=True,
                has_left=True,
            )
        if hello.agreement != own.agreement:
            return Refusal(
                f"{hello.name} was configured with other members, partitions, replicas or keyspaces than {own.name}; "
                "make [cluster] and [keyspaces] equal on all nodes"
            )
        needed = () if self._topology is None else self._topology.state.features
        if missing := [feature for feature in needed if feature not in hello.features]:
            return Refusal(
                f"the cluster uses features that {hello.name} lacks ({', '.join(missing)}); upgrade kvbus there"
            )
        known = self.known.get(hello.name)
        are_strangers = known is not None and known.node_id != hello.node_id and hello.knows not in ("", own.node_id)
        is_backup = hello.node_id in self.former_ids or own.node_id in hello.former_ids
        if are_strangers and not is_backup and min(hello.epoch, self._epoch) == 1:
            # One of two members may have a new data directory, and the other one knows it then. Once members have come
            # or gone both may, and one be a copy from before.
            return Refusal(
                f"{hello.name} is of another cluster that is called {own.cluster!r} as well; stop one of the two, or "
                "correct the member addresses"
            )
        if known is not None and known.node_id != hello.node_id and known.incarnation >= hello.incarnation:
            if not hello.joined:
                seconds = (known.incarnation - hello.incarnation + 1) * INCARNATION_SECONDS
                return Refusal(
                    f"{hello.name} has a new data directory too soon after its last start; start it again in "
                    f"{seconds} s, so that no version number is given twice",
                    fences=True,
                )
            return Refusal(
                f"{hello.name} was started with another data directory since; start it with an empty one, which is "
                "filled by the other nodes, or with a copy of this one",
                fences=True,
            )
        if known is not None and known.incarnation > hello.incarnation:
            return Refusal(
                f"{hello.name} is an older start of a node that has restarted since; stop the older process",
                fences=True,
            )
        is_new_start = known is not None and known.incarnation < hello.incarnation
        if known is not None and is_new_start:
            is_old_copy = 0 < hello.copy_of < known.incarnation
            if known.node_id != hello.node_id or not hello.joined or is_old_copy:
                self._replaced[hello.name] = hello.incarnation
        replaced = [known.node_id] if known is not None and known.node_id != hello.node_id else []
        self.former_ids = tuple(dict.fromkeys([*self.former_ids, *hello.former_ids, *replaced]))[-_MAX_FORMER_IDS:]
        self.known[hello.name] = Known(hello.node_id, hello.incarnation)
        self.features[hello.name] = hello.features
        return None

    def _is_member(self, name: str) -> bool:
        node = self._members.get(name)
        return node is not None and (self._topology is None or bool(self._topology.living >> node & 1))

    def welcomed(self, fills: bool) -> bool:
        """Take a peer's answer to this node's own hello; say whether there is something new to remember.

        ``fills`` is its word that the data directory replaces another one.
        """
        fills = fills and not self._was_filled
        is_new = not self.joined or self.copy_of > 0 or (fills and not self.filling)
        self.joined, self.copy_of, self.filling = True, 0, self.filling or fills
        return is_new

    def filled(self) -> None:
        """Take note that this node has got back what it lacked; peers go on saying so to this start of it."""
        self.filling, self._was_filled = False, True

    def is_to_fill(self, hello: Hello) -> bool:
        """Say whether the sender of an accepted hello lacks what it had: its data directory replaces another one."""
        return self._replaced.get(hello.name) == hello.incarnation

    def node_ids(self) -> dict[str, str]:
        """Return the ids of the data directories of this node and the members that it has met, by name."""
        return {name: known.node_id for name, known in self.known.items()} | {self._own.name: self._own.node_id}

    def member(self, name: str) -> NodeIndex:
        """Return the short id of a member that was accepted."""
        return self._members[name]
