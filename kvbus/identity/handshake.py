"""The peer handshake, which checks a hello before a link is opened. Source: PEER_PROTOCOL.md, "Handshake".

A *hello* is the first message on a link. It carries the sender's incarnation and the id of the sender's data directory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from kvbus.core.lineage import TopologyVersion, supersedes, translate_id
from kvbus.core.topology import Topology
from kvbus.core.topology.document import FIRST_EPOCH
from kvbus.core.topology.features import find_lack, find_outdated_version
from kvbus.core.topology.file_keyspaces import find_conflict
from kvbus.core.types import NodeIndex
from kvbus.identity.rollback_detector import RollbackDetector
from kvbus.ports.disk import NEW_CLUSTER_NAME
from kvbus.wire.peer_frames import MAX_HELLO_BYTES, PEER_PROTOCOL_VERSION

if TYPE_CHECKING:
    from kvbus.wire.hello import Hello

INCARNATION_SECONDS = 15
"""A new data directory's first incarnation is the time since the start of 2025, in units of this many seconds."""
MAX_INCARNATIONS_AHEAD = 256
"""A node whose clock has always been right never uses an incarnation this far ahead of the clock."""
_MAX_FORMER_IDS = 32
"""The maximum number of replaced directory ids in a hello. It keeps a hello well below its size limit."""


class KnownPeer(NamedTuple):
    """The stored state of a peer: the id of its data directory, its highest incarnation and its latest features."""

    node_id: str
    incarnation: int
    features: tuple[str, ...] = ()


class Refusal(NamedTuple):
    """The reason for rejecting a hello.

    Attributes:
        fences: The sender must not serve clients unless another member accepts it.
        fences_receiver: The same applies to this node, because its configuration or its data may be the wrong one.
        has_left: The sender was force-removed, decommissioned or replaced, even if it does not know this.
        is_outdated: This node lacks the topology in which the sender joined, and asks the sender for it.
        is_foreign: The two nodes belong to different clusters.
        claims_receiver: The sender's cluster may be this node's own, from which a lost data directory has separated it.
        is_diverged: This node stays apart from all peers, so they must not wait for it.
        last_vote_epoch: If this node has diverged, the epoch of the newest topology that it has learned or accepted.
        min_incarnation: The lowest incarnation for the sender's next start, or 0 if its clock will provide one.
    """

    reason: str
    fences: bool = False
    has_left: bool = False
    is_outdated: bool = False
    min_incarnation: int = 0
    fences_receiver: bool = False
    is_foreign: bool = False
    is_diverged: bool = False
    last_vote_epoch: int = 0
    claims_receiver: bool = False


def _has_other_clock(hello: Hello, known: KnownPeer) -> bool:
    """Return whether only a wrong clock, now or at an earlier start, explains the incarnation of a new directory."""
    if hello.copy_of:
        return known.incarnation > hello.incarnation
    return not hello.joined and known.incarnation - hello.incarnation > MAX_INCARNATIONS_AHEAD


def _has_lost_data(hello: Hello, known: KnownPeer, *, may_have_joined: bool) -> bool:
    """Return whether the sender has started from another data directory or an old copy since this node last saw it."""
    if not hello.rebuilt_in <= known.incarnation < hello.incarnation:
        # The sender has not restarted, or it has finished a rebuild that has repaired any loss that this node can see.
        return False
    predates_join = may_have_joined and not hello.joined
    return known.node_id != hello.node_id or predates_join or 0 < hello.copy_of < known.incarnation


class Handshake:
    """Checks peers' hellos against this node's own hello and its stored knowledge of the peers.

    A member whose data directory was emptied or replaced connects with a new id. The member is accepted only with a
    higher incarnation, so that it never reuses a version number. The member is then notified that it must rebuild its
    data. A member that has gone back in time learns this from the position in a peer's hello, and rebuilds its data
    too. It first restarts with a higher incarnation, unless it already knows that its directory is a copy.

    A new data directory derives its incarnation from the clock and its first topology from its file. If the hello of a
    peer shows that either is unusable, the node restarts by itself, with a higher incarnation or with a join.

    ``is_unchanged`` returns ``Hello.is_unchanged``, and ``last_vote_epoch`` returns ``Refusal.last_vote_epoch``.
    ``may_found`` returns whether the operator lets this node found a cluster.

    The caller persists the following attributes whenever ``has_unsaved_state`` is set.

    Attributes:
        known_peers: The data directory id, highest incarnation and latest features of each peer.
        joined: Whether a peer has ever accepted this node with its current data directory.
        is_rebuilding: Whether this node has been notified that it lost data and has not finished rebuilding.
        rebuilt_in: The incarnation in which this node last finished rebuilding, or 0.
        min_incarnation: The lowest incarnation that peers require for this node's next start, or 0.
        must_join: Whether this node's next start must obtain the topology from the members in its file.
        former_ids: The ids of replaced data directories, which members propagate in their hellos. They identify a
            restored backup even if no directory from the time of the backup remains.
        rollbacks: This node's history, and the positions of its peers.
        lineage: The lineage of this node. A new data directory takes it from its peers.
        has_met_founders: Whether every other member has reported that the first topology is unchanged. This node then
            cannot have forgotten a vote on the cluster's first change.
    """

    def __init__(
        self,
        local_hello: Hello,
        members: Mapping[str, NodeIndex],
        known_peers: Mapping[str, KnownPeer],
        *,
        joined: bool,
        is_rebuilding: bool = False,
        topology: Topology | None = None,
        rollbacks: RollbackDetector | None = None,
        is_diverged: bool = False,
        has_met_founders: bool = False,
        is_unchanged: Callable[[], bool] = bool,
        last_vote_epoch: Callable[[], int] = int,
        may_found: Callable[[], bool] = bool,
    ) -> None:
        self.lineage = local_hello.lineage
        self.has_met_founders = has_met_founders
        self._is_unchanged, self._may_found = is_unchanged, may_found
        # ``Hello.is_unchanged`` of each peer that this process has accepted.
        self._met: dict[str, bool] = {}
        self._document = None if topology is None else topology.state
        self.rollbacks = rollbacks or RollbackDetector()
        self.has_unsaved_state = False
        self._is_diverged, self._last_vote_epoch = is_diverged, last_vote_epoch
        # The latest ``Refusal.last_vote_epoch`` of each peer that has reported its divergence to this process.
        self.last_vote_epochs: dict[NodeIndex, int] = {}
        self._local_hello = local_hello
        self._members = members
        self._topology = topology
        self._ids = dict(members)
        self.known_peers = dict(known_peers)
        # The features in each member's latest accepted hello.
        self.features = {name: peer.features for name, peer in known_peers.items()}
        self.joined = joined
        # Whether the data directory was new when this process started.
        self._is_new_directory = not joined
        self.must_join = False
        self.is_rebuilding = is_rebuilding
        # If this data directory is a copy, the last incarnation that the copy has recorded. The value is reset once a
        # peer accepts the node.
        self.copy_of = local_hello.copy_of
        self.former_ids: tuple[str, ...] = local_hello.former_ids
        self.rebuilt_in = local_hello.rebuilt_in
        self.min_incarnation = 0
        # The incarnation with which each member connected after its data directory was replaced.
        self._replaced: dict[str, int] = {}
        # The new data directories that have only welcomed this process. They have had no link on which to respond.
        self._unheard_ids: set[str] = set()

    @property
    def local_hello(self) -> Hello:
        """This node's own hello."""
        return replace(
            self._local_hello,
            joined=self.joined,
            epoch=self._epoch,
            former_ids=self.former_ids,
            rebuilt_in=self.rebuilt_in,
            position=self.rollbacks.position,
            lineage=self.lineage,
            is_unchanged=self._is_unchanged(),
            adopting_starts=tuple(each.start_id for each in self.rollbacks.starts) if self._is_adopting() else (),
        )

    @property
    def must_restart(self) -> bool:
        """Whether the caller must restart the node once it has persisted the state."""
        return self.min_incarnation > 0 or self.must_join

    def established_lineage(self) -> str | None:
        """Return this node's lineage, or None while a new data directory may still take that of its peers."""
        return self.lineage if self.lineage or self._is_established() else None

    def _is_adopting(self) -> bool:
        return self._topology is not None and self._topology.state.awaits_adoption(self.lineage)

    def _is_ahead(self, hello: Hello) -> bool:
        """Return whether the sender's topology supersedes this node's."""
        if hello.lineage != self.lineage:
            # One of the two has a new data directory, which belongs to no lineage yet.
            return hello.epoch > self._epoch
        theirs = TopologyVersion("" if hello.adopting_starts else self.lineage, hello.epoch)
        ours = TopologyVersion("" if self._is_adopting() else self.lineage, self._epoch)
        return supersedes(theirs, ours, self.lineage)

    @property
    def _epoch(self) -> int:
        return self._local_hello.epoch if self._topology is None else self._topology.epoch

    def topology_changed(self) -> None:
        """Forget each known peer whose name belongs to a different member in the new topology."""
        for name in [each for each in self.known_peers if self._members.get(each) != self._ids.get(each)]:
            del self.known_peers[name]
            self._replaced.pop(name, None)
            self.rollbacks.peers.pop(name, None)
            self.features.pop(name, None)
            self.has_unsaved_state = True
        if len(self._ids) == 1 and len(self._members) > 1 and not self.joined:
            # The only member has admitted another node, so its own data directory is the cluster's.
            self.joined = self.has_unsaved_state = True
        name = self._local_hello.name
        is_emptied_founder = self.is_rebuilding and self._document is not None and self._document.epoch == FIRST_EPOCH
        if is_emptied_founder and self._members.get(name) != self._ids.get(name):
            # This founder had left and joined again before it was emptied. Its file has given it its first short id.
            self.must_join = self.has_unsaved_state = True
        self._ids = dict(self._members)
        self._check_adopted_image()
        self._record_meetings()

    def _check_adopted_image(self) -> None:
        """Begin a rebuild if an adopted node learns that data has moved since its image was taken."""
        if self._topology is None or self._document is None:
            return
        before, after = self._document, self._topology.state
        self._document = after
        has_moved = (before.owners, before.moves, before.dropped) != (after.owners, after.moves, after.dropped)
        if has_moved and before.awaits_adoption(self.lineage) and self.rebuilt_in != self._local_hello.incarnation:
            self._begin_rebuild()

    def hello_to(self, member: str) -> Hello:
        """Return this node's hello to ``member``."""
        known, seen = self.known_peers.get(member, KnownPeer("", 0)), self.rollbacks.peers.get(member)
        hello = replace(
            self.local_hello, to=member, knows=known.node_id, knows_incarnation=known.incarnation, knows_position=seen,
            knows_position_at_ms=self.rollbacks.seen_at_ms.get(member, 0),
        )  # fmt: skip
        return hello if len(hello.encode()) <= MAX_HELLO_BYTES else replace(hello, cluster_agreement="", keyspaces={})

    def offer(self) -> bytes:
        """Return the encoded topology document for a member that does not know this node yet."""
        return b"" if self._topology is None else self._topology.state.encode()

    def check_hello(self, hello: Hello, *, is_linked: bool = False) -> Refusal | None:
        """Return the reason for rejecting a hello, or None if it is accepted. An accepted peer is recorded.

        ``is_linked`` says that this node's own link to the address of the member ``hello.name`` is up.
        """
        refusal = (
            self._refuse_wrong_address(hello)
            or self._refuse_other_lineage(hello)
            or self._refuse_late_adoption(hello)
            or self._refuse_foreign_directory(hello)
            or self._refuse_while_diverged()
            or self._refuse_founding(hello)
            or (self._refuse_second_process(hello) if is_linked else None)
        )
        if refusal:
            return refusal
        # The sender belongs to this cluster, so its memory of this node counts even if it is refused below.
        self._check_own_history(hello)
        self._check_new_directory(hello)
        if refusal := (
            self._refuse_while_restarting() or self._refuse_forgotten_growth(hello) or self._refuse_non_member(hello)
        ):
            return refusal
        if refusal := self._refuse_incompatible_member(hello) or self._refuse_used_incarnation(hello):
            return refusal
        self._record_peer(hello)
        return None

    def _refuse_wrong_address(self, hello: Hello) -> Refusal | None:
        """Refuse a hello that is meant for another protocol version, cluster or member."""
        local = self._local_hello
        if hello.version != PEER_PROTOCOL_VERSION:
            return Refusal(
                f"peer protocol {hello.version}, this node speaks {PEER_PROTOCOL_VERSION}; upgrade the older node"
            )
        if hello.cluster != local.cluster:
            return Refusal(
                f"cluster {hello.cluster!r} is not {local.cluster!r}; correct [cluster] name or the member addresses",
                is_foreign=self._is_established(),
            )
        if hello.to not in ("", local.name):
            return Refusal(f"this is {local.name}, not {hello.to}; correct the address of {hello.to}")
        return None

    def _refuse_other_lineage(self, hello: Hello) -> Refusal | None:
        """Keep an adopted copy of a cluster apart from its original, and from other copies."""
        if not self._is_other_lineage(hello):
            return None
        return Refusal(
            f"{hello.name} and {self._local_hello.name} were not adopted with the same token, so they belong to "
            "different copies of the cluster; run kvbus adopt with one token on all nodes of a copy, and check the "
            "member addresses",
            is_foreign=True,
        )

    def _refuse_late_adoption(self, hello: Hello) -> Refusal | None:
        """Refuse a data directory that was adopted after the cluster had completed its adoption.

        Such a directory may hold the history that the restore has undone. A directory that has taken part only lacks
        the last document, and this node has seen one of its starts.
        """
        is_restored = hello.joined and (hello.copy_of > 0 or hello.epoch > FIRST_EPOCH)
        is_complete = self._topology is not None and self._topology.state.lineage == hello.lineage
        if not (hello.adopting_starts and is_restored and is_complete):
            return None
        if self._is_member(hello.name):
            if (seen := self.rollbacks.peers.get(hello.name)) is None:
                return Refusal(f"{hello.name} has yet to learn from another member that the adoption is complete")
            if seen.start_id in hello.adopting_starts:
                return None
        return Refusal(
            f"the cluster has completed its adoption without this data directory of {hello.name}, which may hold what "
            f"the restore has undone; start {hello.name} with an empty one and [cluster] join",
            fences=True,
        )

    def _refuse_foreign_directory(self, hello: Hello) -> Refusal | None:
        """Refuse a node of another cluster that has the same name. A former member learns of its removal instead."""
        local = self._local_hello
        if not self._is_foreign(hello) or self._has_left(hello):
            return None
        if len(self._members) == 1 and hello.epoch > FIRST_EPOCH:
            # The file of a cluster's sole founder lists no other member, so an empty directory founds a new cluster.
            return Refusal(
                f"{hello.name} knows {local.name} as a member of a larger cluster, but {local.name} has the data "
                f"directory of another cluster, of which it is the only member; if {local.name} has lost its data, "
                "mount its volume, or start it with an empty directory and [cluster] join; if "
                f"{hello.name} is left over from an earlier cluster, stop {hello.name}",
                is_foreign=True,
                claims_receiver=True,
            )
        return Refusal(
            f"the data directory of {hello.name} belongs to another cluster than that of {local.name}, although "
            f"both are named {local.cluster!r}; check the data directories and the member addresses",
            is_foreign=True,
        )

    def _refuse_while_diverged(self) -> Refusal | None:
        """Stay apart from all peers if the cluster has replaced committed CP writes of this node."""
        name = self._local_hello.name
        if not self._is_diverged:
            return None
        return Refusal(
            f"the CP data of {name} has diverged from the cluster's; see the log of {name}",
            is_diverged=True,
            last_vote_epoch=self._last_vote_epoch(),
        )

    def _refuse_founding(self, hello: Hello) -> Refusal | None:
        """Keep nodes that have lost their volumes from founding a new cluster in place of their own.

        A later topology than the first comes from a member that has its data, so the cluster exists.
        """
        if self.joined or hello.joined or max(self._epoch, hello.epoch) > FIRST_EPOCH or self._may_found():
            return None
        return Refusal(
            "the founding members have no data; stop them all, mount their volumes and start them again. If only a "
            "later member has data, replace [cluster] initial_members with join and its address. To create a new, "
            f"empty cluster instead, create the file {NEW_CLUSTER_NAME} in each founder's data directory",
            fences=True,
            fences_receiver=True,
        )

    def _refuse_second_process(self, hello: Hello) -> Refusal | None:
        """Refuse a clone of a member whose own process is still running at the member's address."""
        known = self.known_peers.get(hello.name)
        if known is None or self._has_left(hello) or not self._is_second_process(hello, known):
            return None
        return Refusal(
            f"{hello.name} is already running at the member's address; stop this process, and use kvbus adopt to "
            "run a copy of the cluster",
            fences=True,
            has_left=self._was_replaced(hello, known) and not hello.copy_of,
        )

    def _refuse_while_restarting(self) -> Refusal | None:
        """Accept no peer under an incarnation or a topology that this node has found to be unusable."""
        if not self.must_restart:
            return None
        purpose = "with higher version numbers" if self.min_incarnation else "in order to join the cluster"
        return Refusal(f"{self._local_hello.name} is restarting {purpose}")

    def _refuse_forgotten_growth(self, hello: Hello) -> Refusal | None:
        """Stop serving if this node is its topology's only member, although an unknown sender has met this node.

        The data directory then predates the sender's join. The node would otherwise serve as a separate cluster of one.
        The epochs prove nothing, because this node decides its own topologies, and may have overtaken the sender.
        A former member's name proves nothing either, because a force-removed node may be left over.
        """
        local = self._local_hello
        has_met = hello.knows == local.node_id and hello.name not in self._members
        if not has_met or sum(map(self._is_member, self._members)) > 1:
            return None
        return Refusal(
            f"the data directory of {local.name} is from before {hello.name} joined; move it aside, and start "
            f"{local.name} empty and with [cluster] join; to continue from this directory instead and give up the "
            f"data of {hello.name}, stop {hello.name} permanently and restart {local.name}",
            is_outdated=True,
            fences_receiver=True,
        )

    def _refuse_non_member(self, hello: Hello) -> Refusal | None:
        """Refuse a node that is not yet, never was, or is no longer another member in this node's topology."""
        name = self._local_hello.name
        if self._is_ahead(hello) and not self._is_member(hello.name):
            advice = f"; if none of its known members remain, start {name} empty and with [cluster] join"
            is_alone = not (self._met or self._is_adopting() or len(self._members) == 1)
            return Refusal(
                f"{hello.name} joined in a topology that {name} has not received yet{advice if is_alone else ''}",
                is_outdated=True,
            )
        if hello.name not in self._members or hello.name == name:
            return Refusal(f"{hello.name!r} is not another member of this cluster; correct [cluster] initial_members")
        if self._has_left(hello):
            return Refusal(
                f"{hello.name} is no longer a member; to add it again, start it empty and with [cluster] join",
                fences=True,
                has_left=True,
            )
        return None

    def _refuse_incompatible_member(self, hello: Hello) -> Refusal | None:
        """Refuse a member that is too old, whose configuration conflicts with this node's, or that lacks a feature."""
        known = self.known_peers.get(hello.name)
        have_met = hello.knows == self._local_hello.node_id or (known is not None and known.node_id == hello.node_id)
        # A node with a new data directory must not stop a member from serving.
        fences = have_met and self.joined
        if conflict := find_outdated_version(hello.name, hello.features) or self._find_conflict(hello):
            return Refusal(conflict, fences=fences, fences_receiver=have_met and hello.joined)
        needed = () if self._topology is None else self._topology.state.features
        if lack := find_lack(hello.name, hello.features, needed):
            return Refusal(lack, fences=fences)
        return None

    def _refuse_used_incarnation(self, hello: Hello) -> Refusal | None:
        """Refuse a member that could reuse the version numbers of one of its other starts."""
        if (known := self.known_peers.get(hello.name)) is None:
            return None
        if _has_other_clock(hello, known):
            return Refusal(
                f"{hello.name} has a new or restored data directory, and its clock is far behind that of an earlier "
                "start; it must restart, and will then continue with higher version numbers",
                fences=True,
                min_incarnation=known.incarnation + MAX_INCARNATIONS_AHEAD,
            )
        if known.node_id != hello.node_id and known.incarnation >= hello.incarnation:
            if not hello.joined:
                return Refusal(
                    f"{hello.name} has a new data directory too soon after its last start, and restarts by itself when "
                    f"{self._local_hello.name} reaches it",
                    fences=True,
                )
            return Refusal(
                f"{hello.name} was started with another data directory since; start it with an empty one, which the "
                "other nodes will rebuild, or with a copy of this one",
                fences=True,
                has_left=self._was_replaced(hello, known),
            )
        if known.incarnation > hello.incarnation:
            return Refusal(
                f"{hello.name} has restarted since the start that its data directory records; if two processes run "
                "under this name, stop the older one",
                fences=True,
            )
        return None

    def _record_peer(self, hello: Hello) -> None:
        """Remember the sender of an accepted hello."""
        known = self.known_peers.get(hello.name)
        if known is not None and _has_lost_data(hello, known, may_have_joined=known.node_id not in self._unheard_ids):
            self._replaced[hello.name] = hello.incarnation
        self._unheard_ids.discard(hello.node_id)
        replaced = [known.node_id] if known is not None and known.node_id != hello.node_id else []
        if replaced:
            self.rollbacks.peers.pop(hello.name, None)
        self.former_ids = tuple(dict.fromkeys([*self.former_ids, *hello.former_ids, *replaced]))[-_MAX_FORMER_IDS:]
        self.known_peers[hello.name] = KnownPeer(hello.node_id, hello.incarnation, hello.features)
        self.features[hello.name] = hello.features
        self.has_unsaved_state |= self.known_peers[hello.name] != known
        if hello.lineage and not self.lineage:
            self.lineage, self.has_unsaved_state = hello.lineage, True
        self._met[hello.name] = hello.is_unchanged
        self._record_meetings()

    def _has_left(self, hello: Hello) -> bool:
        """Return whether the sender is a former member. With a newer topology, it may have joined again."""
        return hello.name in self._members and not (self._is_member(hello.name) or self._is_ahead(hello))

    def _was_replaced(self, hello: Hello, known: KnownPeer) -> bool:
        """Return whether another data directory has taken the place of the sender's."""
        return known.node_id != hello.node_id and hello.node_id in self.former_ids

    def _record_meetings(self) -> None:
        """Record what follows once this process has accepted every other member."""
        others = [name for name in self._members if self._is_member(name) and name != self._local_hello.name]
        if not all(name in self._met for name in others):
            return
        if self.rollbacks.unchecked_since_ms and not (self.rollbacks.loss or self.min_incarnation):
            self.rollbacks.unchecked_since_ms, self.has_unsaved_state = 0, True
        if self._epoch == FIRST_EPOCH and not self.has_met_founders and all(self._met[name] for name in others):
            self.has_met_founders = self.has_unsaved_state = True

    def _is_second_process(self, hello: Hello, known: KnownPeer) -> bool:
        """Return whether the sender is a later start of its member than the one at the member's address, or a twin."""
        seen = self.rollbacks.peers.get(hello.name)
        if hello.incarnation == known.incarnation and hello.node_id == known.node_id:
            # Two starts from one disk image have the same incarnation.
            return seen is not None and hello.position is not None and hello.position.start_id != seen.start_id
        return hello.incarnation > known.incarnation

    def _is_other_lineage(self, hello: Hello) -> bool:
        """Return whether the sender has another lineage, and descends from the same cluster as this node."""
        if hello.lineage == self.lineage:
            return False
        own_ids = {self._local_hello.node_id, *self.former_ids, *(each.node_id for each in self.known_peers.values())}
        ids = (hello.node_id, hello.knows, *hello.former_ids)
        return any(translate_id(each, hello.lineage, self.lineage) in own_ids for each in ids)

    def check_welcome(self, hello: Hello) -> Refusal | None:
        """Check the hello in a WELCOME like any other, and remember the position of an accepted peer.

        Only a WELCOME replaces the remembered start, because it proves that the peer has compared that start with its
        history. The peer could otherwise erase the evidence of its own rollback.
        """
        is_unheard = not hello.joined and (hello.name not in self.known_peers or hello.node_id in self._unheard_ids)
        if refusal := self.check_hello(hello):
            return refusal
        if is_unheard:
            self._unheard_ids.add(hello.node_id)
        if (position := hello.position) is not None:
            seen = self.rollbacks.peers.get(hello.name)
            if seen is None or seen.start_id != position.start_id:
                self.rollbacks.peers[hello.name], self.has_unsaved_state = position, True
            elif seen.lsn < position.lsn:
                self.rollbacks.peers[hello.name] = position
        return None

    def _check_own_history(self, hello: Hello) -> None:
        """Begin a rebuild if the sender has seen this member with writes that it no longer has."""
        local, seen = self._local_hello, hello.knows_position
        if seen is None or local.node_id not in (hello.knows, *hello.former_ids):
            return
        if not self.rollbacks.check(hello.name, seen):
            self.rollbacks.date_rollback(seen, hello.knows_position_at_ms)
            self._begin_rebuild()
            if not local.copy_of or seen.incarnation >= local.incarnation:
                self._restart_above(seen.incarnation)
        if hello.knows == local.node_id and hello.knows_incarnation > local.incarnation:
            # The sender has accepted a clone while its link to this node was down. It has now dialled the member's
            # address, so this process is the member.
            self._restart_above(hello.knows_incarnation)

    def _check_new_directory(self, hello: Hello) -> None:
        """Request a restart if this node's new data directory cannot replace the previous one as it is."""
        local = self._local_hello
        # A directory that has been replaced itself must not overtake its successor.
        if not self._is_new_directory or local.node_id in hello.former_ids:
            return
        if hello.knows not in ("", local.node_id) and (behind := hello.knows_incarnation - local.incarnation) >= 0:
            step = MAX_INCARNATIONS_AHEAD if behind > MAX_INCARNATIONS_AHEAD else 1
            self.min_incarnation = max(self.min_incarnation, hello.knows_incarnation + step)
            self.has_unsaved_state = True
        # The file of an adopted cluster lists the members at the adoption, from which no first topology follows.
        has_other_founders = hello.cluster_agreement not in ("", local.cluster_agreement)
        if hello.lineage and has_other_founders and not self.joined and self._epoch == FIRST_EPOCH < hello.epoch:
            self.must_join = self.has_unsaved_state = True

    def _restart_above(self, incarnation: int) -> None:
        """Request a restart as a copy, because other starts may have used this incarnation and this voter id."""
        self.copy_of, self.has_unsaved_state = self._local_hello.incarnation, True
        self.min_incarnation = max(self.min_incarnation, incarnation + 1, self._local_hello.incarnation + 1)

    def _begin_rebuild(self) -> None:
        self.is_rebuilding = self.has_unsaved_state = True
        self.rollbacks.forget_earlier_starts()

    def _is_established(self) -> bool:
        """Return whether this node is known to belong to a cluster. A new data directory may still join any."""
        return self.joined or len(self._members) == 1

    def _is_foreign(self, hello: Hello) -> bool:
        """Return whether the sender remembers another node in this node's place, and shares no history with it."""
        known = self.known_peers.get(hello.name)
        if not hello.knows or (known is None and (self._is_member(hello.name) or not self._is_established())):
            # One of the two may have a new data directory.
            return False
        own_ids = {self._local_hello.node_id, *self.former_ids, *([known.node_id] if known else [])}
        return own_ids.isdisjoint([hello.knows, hello.node_id, *hello.former_ids])

    def _find_conflict(self, hello: Hello) -> str | None:
        """Describe a conflict between the sender's configuration file and this node's, or return None."""
        local = self._local_hello
        if hello.cluster_agreement == local.cluster_agreement and self._topology is not None:
            if self._is_ahead(hello):
                # The sender has the newer topology, so its check decides. A link needs the consent of both ends.
                return None
            files = {hello.name: hello.keyspaces, local.name: local.keyspaces}
            return find_conflict(self._topology.state, files, is_stored=hello.epoch > 1)
        if hello.agreement == local.agreement:
            return None
        is_late = not hello.joined and hello.epoch == FIRST_EPOCH < self._epoch
        note = f", or give {hello.name} [cluster] join and an empty data directory" if is_late else ""
        return (
            f"{hello.name} was configured with other members, partitions, replicas or keyspaces than {local.name}; "
            f"make [cluster] and [keyspaces] equal on all nodes{note}"
        )

    def _is_member(self, name: str) -> bool:
        node = self._members.get(name)
        return node is not None and (self._topology is None or bool(self._topology.member_mask >> node & 1))

    def handle_welcome(self, must_rebuild: bool) -> None:
        """Record that a peer has accepted this node.

        ``must_rebuild`` means that, according to the peer, this node's data directory replaces another one.
        """
        if must_rebuild and not self.is_rebuilding and self.rebuilt_in != self._local_hello.incarnation:
            self._begin_rebuild()
        self.has_unsaved_state |= not self.joined or self.copy_of > 0
        self.joined, self.copy_of = True, 0

    def handle_min_incarnation(self, incarnation: int) -> None:
        """Record a peer's requirement for the next start."""
        # A directory that a peer has accepted must not overtake a later start from another directory.
        is_unaccepted = self.copy_of > 0 or not self.joined
        if is_unaccepted and incarnation > max(self.min_incarnation, self._local_hello.incarnation):
            self.min_incarnation, self.has_unsaved_state = incarnation, True

    def handle_last_vote(self, peer: NodeIndex, epoch: int) -> None:
        """Record the ``Refusal.last_vote_epoch`` of a diverged peer."""
        self.last_vote_epochs[peer] = epoch

    def mark_rebuilt(self) -> None:
        """Record that the rebuild is complete.

        Peers keep requesting a rebuild until this node restarts, so ``rebuilt_in`` is set to ignore those requests.
        """
        if not self.min_incarnation:
            self.is_rebuilding, self.rebuilt_in, self.rollbacks.loss = False, self._local_hello.incarnation, ""
            self.rollbacks.unchecked_since_ms, self.has_unsaved_state = 0, True

    def needs_rebuild(self, hello: Hello) -> bool:
        """Return whether the sender of an accepted hello must rebuild, because its data directory was replaced."""
        return self._replaced.get(hello.name) == hello.incarnation

    def node_ids(self) -> dict[str, str]:
        """Return the data directory ids of this node and of all known peers, by member name."""
        return {name: known.node_id for name, known in self.known_peers.items()} | {
            self._local_hello.name: self._local_hello.node_id
        }

    def member(self, name: str) -> NodeIndex:
        """Return the short id of a member that was accepted."""
        return self._members[name]
