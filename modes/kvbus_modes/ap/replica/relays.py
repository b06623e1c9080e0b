"""Cross-data-centre relays, which let a write cross the WAN once per remote data centre.

One owner in the remote data centre, the *relay*, passes the write on to the other owners there, which are said to be
*behind* the relay. These owners do not respond to the coordinator, so relays are used only if the owners in the
coordinator's data centre can satisfy the quorum. If a relay does not confirm that it passed a write on, the coordinator
stores hints for the owners behind that relay.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import groupby

from kvbus.core.keyspace import partition_of_key
from kvbus.core.links import Links
from kvbus.core.quorum import Requirement, mask_of
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import BatchId, NodeIndex, NodeMask
from kvbus.wire.peer_frames import HEAD_BYTES, Head, pack_head
from kvbus_modes.ap import frames
from kvbus_modes.ap.batch import Batch
from kvbus_modes.ap.replica.hints import Hints


class Relays:
    """Implements both roles in relaying, the coordinator's and the relay's."""

    def __init__(self, links: Links, topology: Topology, hints: Hints, new_batch_id: Callable[[], BatchId]) -> None:
        self._links = links
        self._topology = topology
        self._hints = hints
        self._new_batch_id = new_batch_id
        # The mask of the nodes whose last acknowledgement said that they can relay. A node with a full disk cannot.
        self.capable: NodeMask = 0
        # For each batch and each of its relays, the mask of the owners behind the relay and the keys of the write.
        self.in_flight: dict[BatchId, dict[NodeIndex, tuple[NodeMask, Sequence[bytes]]]] = {}

    # ── the coordinator ──

    def choose(self, batch: Batch, keys: Sequence[bytes], direct: NodeMask, now: float) -> NodeMask:
        """Choose the relays for ``batch``, stop awaiting the owners behind them and return the mask of the relays.

        ``keys`` are the write's engine keys. ``direct`` holds the owners that must acknowledge the write themselves.
        """
        replicas, links = batch.replicas, self._links
        responsive = batch.awaited & links.responsive(now)
        local_mask = replicas.dc_masks.get(links.dc, 0)
        if not _is_met_locally(batch.requirement, local_mask, responsive):
            return 0
        relays = 0
        for dc_mask in replicas.dc_masks.values():
            eligible = dc_mask & ~local_mask & responsive & self.capable
            candidates = links.best([node for node in replicas.nodes if eligible >> node & 1], now) if eligible else ()
            # A coordinator always uses the same relay, so that its writes to a key stay in order.
            relay = candidates[links.me % len(candidates)] if candidates else None
            if relay is not None and (behind := dc_mask & batch.awaited & ~direct & ~(1 << relay)):
                self.in_flight.setdefault(batch.id, {})[relay] = behind, keys
                batch.awaited &= ~behind
                relays |= 1 << relay
        return relays

    def on_ack(self, node: NodeIndex, batch: BatchId, flags: int) -> None:
        """Update the relay state from the flags of a WRITE_ACK."""
        if not flags & frames.RELAYS:
            self.on_relays_lost([node], batch)
            return
        self.capable |= 1 << node
        if (relays := self.in_flight.get(batch)) is not None:
            relays.pop(node, None)
            if not relays:
                del self.in_flight[batch]

    def on_relays_lost(self, nodes: Sequence[NodeIndex], only: BatchId | None = None) -> None:
        """Stop using ``nodes`` as relays, and store hints for the writes that they may not have passed on.

        Hints are stored for the batch ``only`` if it is given, and otherwise for all batches in flight.
        """
        self.capable &= ~mask_of(nodes)
        for batch in list(self.in_flight) if only is None else self.in_flight.keys() & {only}:
            relays = self.in_flight[batch]
            for node in relays.keys() & nodes:
                self._hints.add(*relays.pop(node))
            if not relays:
                del self.in_flight[batch]

    def on_batch_expired(self, batch: BatchId) -> None:
        """Stop waiting for the relays of ``batch``."""
        self.on_relays_lost(list(self.in_flight.get(batch, ())), batch)

    # ── the relay ──

    def relay_repairs(self, peer: NodeIndex, keys: Sequence[bytes]) -> None:
        """Handle the records of a peer's background task. If they crossed the WAN, hint them to the local owners."""
        topology, links = self._topology, self._links
        self._hints.received_frames += 1
        if topology.members[peer].dc == links.dc:
            return
        for partition, partition_keys in groupby(sorted(keys), partition_of_key):
            if partition < topology.partitions and links.me in topology.owners[partition]:
                others = topology.groups[topology.group_of[partition]].dc_masks.get(links.dc, 0) & ~(1 << links.me)
                self._hints.add(others, list(partition_keys))
                self._hints.urgent |= others

    def relay(
        self,
        peer: NodeIndex,
        head: Head,
        frame: bytes,
        keys: list[bytes],
        extra_siblings: Mapping[bytes, bytes],
        out: Effects,
    ) -> int:
        """If a stored WRITE has the PASS_ON flag, relay it to the other local owners. Return the WRITE_ACK's flag.

        The owners receive this replica's merged records instead of the incoming records. Otherwise an old value could
        be relayed after its tombstone.
        """
        topology, links = self._topology, self._links
        if topology.members[peer].dc == links.dc or head.epoch != topology.epoch:
            return 0
        if (
            not head.flags & frames.PASS_ON
            or not keys
            or (partition := partition_of_key(keys[0])) >= topology.partitions
        ):
            return frames.RELAYS
        local_owners = [node for node in topology.owners[partition] if topology.members[node].dc == links.dc]
        others = mask_of(local_owners) & ~(1 << links.me)
        self._hints.add(others & ~links.writable(), keys)
        body = frame[HEAD_BYTES:]
        if extra_siblings:
            _, received = frames.decode_keys_and_records(frame, frames.WRITE_HEAD_BYTES)
            records = frames.fitting_prefix(
                [extra_siblings.get(key, record) for key, record in zip(keys, received, strict=True)]
            )
            self._hints.add(others, keys[len(records) :])
            body = frames.NO_DIGEST + frames.write_payload(keys[: len(records)], list(filter(None, records)))
        batch, flags = self._new_batch_id(), head.flags & frames.SAW_NOTHING
        relayed = pack_head(frames.WRITE, space=head.space, batch=batch, epoch=topology.epoch, flags=flags) + body
        for node in local_owners:
            if (others & links.writable()) >> node & 1:
                out.send_peer(node, relayed)
                links.wrote(node, len(relayed), batch)
        return frames.RELAYS


def _is_met_locally(requirement: Requirement, local_mask: NodeMask, responsive: NodeMask) -> bool:
    """Return whether the nodes that are in both ``local_mask`` and ``responsive`` satisfy the quorum.

    The result is always False for a strict quorum that remote nodes count towards. If a local node fails during the
    write, that quorum needs acknowledgements from the remote nodes.
    """
    if requirement.is_strict and any(mask & ~local_mask for mask, _ in requirement.clauses):
        return False
    return requirement.met_by(local_mask & responsive)
