"""Partitions on their way to this node: copied in advance, then taken over.

==============  ==================================================================================================
phase           ends when
==============  ==================================================================================================
wanted          all records of an owner are here; it goes on serving, and the topology gets this node as the owner
taken over      the last owner, which counts no more, has sent what was written since; or, if it has lost its list
                of that, both copies are compared once more
==============  ==================================================================================================

Where the last owner is lost or being filled, all others are compared with. Both phases begin anew after whatever broke
them off, and then cost only what is still missing.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping

from kvbus.core.keyspace import Keyspace
from kvbus.core.links import Links
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import giver_of, wanted
from kvbus.core.types import NodeIndex
from kvbus_modes.ap.anti_entropy import AntiEntropy
from kvbus_modes.ap.background import Ask, Background, Work
from kvbus_modes.ap.exchange_frames import CHANGED, LACKS, NAME_BYTES, numbers
from kvbus_modes.ap.ownership import Ownership

_COPY, _TAKE_OVER = "copy", "take over"


class Moving:
    """What this node has copied in advance, and from whom it has yet to hear about what it took over."""

    def __init__(
        self,
        topology: Topology,
        keyspaces: Mapping[str, Keyspace],
        ownership: Ownership,
        links: Links,
        background: Background,
        anti_entropy: AntiEntropy,
    ) -> None:
        self._topology = topology
        self._keyspaces = keyspaces
        self._ownership = ownership
        self._links = links
        self._me = links.me
        self._background = background
        self._anti_entropy = anti_entropy
        self.copied: set[int] = set()
        # By partition, and by giver and space: the name of its list of all that the copy here may lack.
        self._lists: dict[int, dict[tuple[NodeIndex, int], bytes]] = {}
        self._heard: dict[int, set[NodeIndex]] = {}

    def begin(self, out: Effects) -> None:
        """Go on with whatever is to come here."""
        lacks = self._ownership.lacks
        # A copy that is not to stay here is removed.
        self._lists = {each: self._lists.get(each, {}) for each in (*lacks, *wanted(self._topology.state, self._me))}
        self.copied.intersection_update(self._lists)
        self._heard = {partition: self._heard.get(partition, set()) for partition in lacks}
        for partition in list(lacks):
            self._end_if_heard(partition)
        for peer in sorted({peer for partition in lacks for peer in self._sources(partition)}):
            self._start(_TAKE_OVER, peer, self._take_over(peer), out)
        missing = [each for each in wanted(self._topology.state, self._me) if each not in self.copied]
        givers = dict.fromkeys(map(self._giver, missing))
        for peer in sorted(giver for giver in givers if giver is not None):
            self._start(_COPY, peer, self._copy(peer), out)

    def _start(self, name: str, peer: NodeIndex, work: Work, out: Effects) -> None:
        if self._links.reachable() >> peer & 1 and peer not in self._background.peers(name):
            self._background.begin(name, peer, work, out, urgent=name == _TAKE_OVER)

    def _sources(self, partition: int) -> list[NodeIndex]:
        """Return whom to compare with before this node counts for a partition."""
        giver, heard = self._ownership.lacks.get(partition), self._heard.get(partition, ())
        if giver is not None and giver not in heard:
            return [giver]
        others = self._topology.living & ~(1 << self._me)
        return [owner for owner in self._topology.owners[partition] if others >> owner & 1 and owner not in heard]

    def _giver(self, partition: int) -> NodeIndex | None:
        """Return whom to copy a partition from: who gives it away, or else any owner."""
        giver, reachable = giver_of(self._topology.state, partition), self._links.reachable()
        if giver is not None:
            return giver
        return next((owner for owner in self._topology.owners[partition] if reachable >> owner & 1), None)

    def _copy(self, peer: NodeIndex) -> Work:
        for partition in wanted(self._topology.state, self._me):
            if partition not in self.copied and self._giver(partition) == peer:
                lists = self._lists.get(partition, {})
                for keyspace in list(self._keyspaces.values()):
                    name = yield Ask(CHANGED, keyspace.space, numbers([partition]))
                    yield from self._anti_entropy.copy(keyspace, partition)
                    lists[peer, keyspace.space] = name
                self.copied.add(partition)
        return b""

    def _take_over(self, peer: NodeIndex) -> Work:
        for partition in list(self._ownership.lacks):
            if partition in self._ownership.lacks and peer in self._sources(partition):
                is_whole = yield from self._get_rest(peer, partition)
                self._heard.setdefault(partition, set()).add(peer)
                self._end_if_heard(partition, is_whole and self._ownership.lacks.get(partition) == peer)
        return b""

    def _end_if_heard(self, partition: int, has_all: bool = False) -> None:
        if partition in self._ownership.lacks and (has_all or not self._sources(partition)):
            self._ownership.has_taken(partition)
            self.copied.discard(partition)

    def _get_rest(self, peer: NodeIndex, partition: int) -> Generator[Ask | None, bytes, bool]:
        """Get what ``peer`` has and this copy lacks; say whether ``peer`` lacks nothing of what it had itself."""
        is_whole = True
        for keyspace in list(self._keyspaces.values()):
            name = yield Ask(CHANGED, keyspace.space, numbers([partition]))
            is_whole = is_whole and name[NAME_BYTES:] != LACKS
            if name != self._lists.get(partition, {}).get((peer, keyspace.space)):
                yield from self._anti_entropy.level(keyspace, partition)
        return is_whole
