"""Anti-entropy: the owners of a partition compare Merkle trees and send each other the records that differ.

An *exchange* uses these requests:

- ``ROOTS`` returns the shared partitions whose roots differ. If the request lists no roots, it instead returns the
  partitions of which the responder has a complete replica.
- ``BUCKETS`` returns the buckets of one partition that differ, with their keys and fingerprints. If the requester has
  no keys in the partition, the responder sends all records instead.
- ``WANTED`` makes the responder send the requested records as WRITEs. The response is empty.
- ``CHANGED`` is used while a partition moves. The responder keeps a list of the keys written in that partition, and
  starts the list if it has none. It sends the listed records as WRITEs and then responds with the ID of the list.
- ``EQUAL`` announces that everything has been compared. The response is empty.

The initiator drives the exchange, and it also sends WRITEs of the records that the responder lacks. The traffic is
therefore proportional to the differences and not to the amount of data.

After a comparison has found records on both sides, a node may remove its own copies or finish a rebuild. Each side
therefore waits until the records that it has compared are durable.
"""

from __future__ import annotations

import itertools
from array import array
from collections.abc import Generator, Mapping, Sequence
from functools import partial
from typing import TypeAlias

from kvbus.core.columns import pack_full_column
from kvbus.core.keyspace import Keyspace, partition_of_key
from kvbus.core.tick import REPAIR_NOW, Effects, Tick
from kvbus.core.topology.changes import pending_moves
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError, PeerProtocolError
from kvbus.ports.mode import ModeContext
from kvbus.wire.peer_frames import HEAD_BYTES, Head
from kvbus_modes.ap.frames import NO_DIGEST, WRITE, fitting_prefix, write_payload
from kvbus_modes.ap.merkle import BUCKETS, bucket_of, fingerprint
from kvbus_modes.ap.repair import anti_entropy_frames as frames
from kvbus_modes.ap.repair.background import BackgroundTasks, PeerCannotServe, PeerRequest, Work
from kvbus_modes.ap.repair.cross_dc_pairs import CrossDcPairs
from kvbus_modes.ap.repair.durability import until_durable
from kvbus_modes.ap.repair.merkle_trees import DAMAGED, MerkleTrees
from kvbus_modes.ap.repair.partition_streaming import is_nearly_empty, receive, send_partition
from kvbus_modes.ap.repair.rebuild import Rebuild
from kvbus_modes.ap.replica.hints import Hints
from kvbus_modes.ap.replica.store import Replica

REPAIR_JOB = "repair"
EXCHANGE, PARTITION_EXCHANGE, HAND_OFF = "exchange", "partition exchange", "hand-off"
_SERVING = "serving"
_ROUND_KEYS = 16_384
"""The approximate number of keys that each replica compares in one round of a partition."""
_MAX_ROUNDS = 1000
_WRITE_KEYS = 256

Step: TypeAlias = Generator[PeerRequest | None, bytes, None]


class AntiEntropy:
    """Runs the exchanges that this node initiates, and responds to those of its peers."""

    def __init__(
        self,
        context: ModeContext,
        keyspaces: Mapping[str, Keyspace],
        replica: Replica,
        background: BackgroundTasks,
        hints: Hints,
    ) -> None:
        self._topology = context.topology
        self._replica = replica
        self._background = background
        self._hints = hints
        self._links = context.links
        self._keyspaces = keyspaces
        self._metrics = context.metrics
        self._me = context.me
        # A frame is sent in one piece, so under a rate limit it may hold at most one second's worth of bytes.
        self._frame_bytes = context.repair_far_bytes_s
        self._list_names = (frames.numbers([context.incarnation, number]) for number in itertools.count())
        spaces = [each.space for each in keyspaces.values()]
        # Some requests concern no keys but must still name an AP keyspace. They use this keyspace number, which may
        # belong to a dropped keyspace.
        self.any_space = (spaces or [each.space for each in context.topology.state.dropped])[0]
        self._far = CrossDcPairs(context.me, context.topology)
        self._shared = self._shared_partitions()
        self.trees = MerkleTrees(replica, context.prunable_actors)
        self._filling = Rebuild(context, keyspaces, replica, self.trees, background, self._shared, EXCHANGE)
        # The peers with which a rebuild must start a new exchange. An exchange that began under an older topology is
        # not enough.
        self._to_repeat: list[NodeIndex] = []

    def renew(self) -> None:
        """Apply a newer topology."""
        # The dictionary is updated in place, because the rebuild holds a reference to it.
        self._shared.clear()
        self._shared.update(self._shared_partitions())
        self._filling.renew()
        self._to_repeat = list(self._shared) if self._replica.is_rebuilding else []
        changes, moving = (
            self._replica.changes,
            {partition for partition, _, _ in pending_moves(self._topology.state)},
        )
        changes.listed = {head: each for head, each in changes.listed.items() if partition_of_key(head) in moving}

    def _shared_partitions(self) -> dict[NodeIndex, list[int]]:
        """Map each other member to the partitions that this node shares with that member."""
        owners = self._topology.owners
        return {
            peer: [p for p, row in enumerate(owners) if self._me in row and peer in row]
            for peer in self._topology.state.current_members()
            if peer != self._me
        }

    def begin(self, tick: Tick, out: Effects) -> None:
        """Start exchanges with peers that have just reconnected, and with all peers when the repair job is due.

        The node with the lower short id initiates the exchange. A rebuilding node always initiates one.
        """
        if REPAIR_JOB in tick.jobs:
            self.trees.expire_old(tick.now)
        if tick.is_rebuilding and not self._replica.is_rebuilding:
            self._filling.begin()
            self._to_repeat = list(self._shared)
        is_ordered = REPAIR_NOW in tick.jobs
        is_due = is_ordered or REPAIR_JOB in tick.jobs
        back = dict.fromkeys(peer for peer, is_up in tick.links if is_up)
        for peer in back:
            if self._shared.get(peer):
                self._replica.uncompared |= 1 << peer
        for peer in self._hints.pending():
            if peer not in self._shared:
                # The peer was removed from the cluster and will never collect its hints.
                self._hints.take(peer)
        # Replay hints to reconnected peers. When the repair job is due, replay hints to all peers, because a peer can
        # also miss writes through backpressure while its link stays up.
        for peer in self._shared if is_due else back:
            if self._links.writable() >> peer & 1 and (missed := self._hints.take(peer)):
                self._metrics.hint_replays_total += len(missed)
                self._background.begin(HAND_OFF, peer, self._replay_hints(missed), out, urgent=True)
        is_rebuilding = self._replica.is_rebuilding
        for peer in self._shared:
            if peer in back:
                self._far.reconnected(peer)
            elif REPAIR_JOB in tick.jobs:
                self._far.begin_round(peer)
            if (peer > self._me or is_rebuilding) and (is_due or tick.is_rebuilding or peer in back):
                is_urgent = is_rebuilding or is_ordered or (peer in back and not self._far.is_remote(peer))
                self.exchange(peer, out, urgent=is_urgent)
            for partition in tick.repairs:
                if peer > self._me and partition in self._shared[peer] and self._links.reachable() >> peer & 1:
                    self._background.begin(PARTITION_EXCHANGE, peer, self._exchange_one(partition), out, urgent=True)

    def restart_timed_out(self, now: float, out: Effects) -> None:
        """Restart the exchanges with peers that have not responded to a request."""
        for peer in self._background.drop_unanswered(now, out):
            self.exchange(peer, out, urgent=True)

    def finish_rebuild(self, out: Effects) -> None:
        """Finish the rebuild and serve reads again, once all data has been fetched from the other owners.

        The rebuild does not finish while a partition is moving away from this node. That partition is not rebuilt, so
        this node must keep reporting to the new owner that its copy is incomplete.
        """
        if self._to_repeat:
            busy = self._background.peers(EXCHANGE)
            for peer in self._to_repeat:
                self.exchange(peer, out, urgent=True)
            self._to_repeat = [peer for peer in self._to_repeat if peer in busy]
        if self._filling.is_complete() and all(move.source != self._me for move in self._topology.state.moves.values()):
            self._replica.is_rebuilding = False

    def exchange(self, peer: NodeIndex, out: Effects, *, urgent: bool) -> None:
        """Start an exchange with ``peer``, unless it is unreachable or an exchange is already running.

        An exchange that is not ``urgent`` may leave cross-data-centre differences for other replicas to reconcile.
        """
        if (
            self._shared.get(peer)
            and self._links.reachable() >> peer & 1
            and peer not in self._background.peers(EXCHANGE)
        ):
            self._background.begin(EXCHANGE, peer, self._exchange(peer, urgent), out, urgent=urgent)

    def serve(self, peer: NodeIndex, head: Head, frame: bytes, out: Effects) -> None:
        """Start responding to a peer's request.

        Raises:
            PeerProtocolError: The request is invalid.
        """
        if head.kind not in frames.REQUESTS:
            raise PeerProtocolError(f"no AP frame has kind {head.kind:#x}")
        if head.space in self._topology.dropped_spaces:
            if head.kind == frames.WANTED and not frames.read_wanted(frame):
                # The request only confirms that earlier frames were delivered.
                self._background.begin(_SERVING, peer, self._serve_wanted([]), out, urgent=True, answers=head.batch)
            else:
                out.send_peer(peer, self._background.refusal(head.batch))
            return
        if head.kind == frames.EQUAL:
            self._replica.uncompared &= ~(1 << peer)
            self._background.begin(_SERVING, peer, self._serve_wanted([]), out, urgent=True, answers=head.batch)
            return
        keyspace = next((each for each in self._keyspaces.values() if each.space == head.space), None)
        if keyspace is None:
            raise PeerProtocolError("an anti-entropy request names an unknown keyspace")
        if head.kind != frames.WANTED and (head.epoch != self._topology.epoch or peer not in self._shared):
            # The two nodes do not agree on who owns what, or the peer was removed while its request was in flight.
            out.send_peer(peer, self._background.refusal(head.batch))
            return
        work = self._answer(peer, keyspace, head.kind, frame)
        urgent = bool(head.flags & frames.URGENT)
        self._background.begin(_SERVING, peer, work, out, urgent=urgent, answers=head.batch)

    def serve_complete(self, peer: NodeIndex, head: Head, partitions: Sequence[int], out: Effects) -> None:
        """Respond to a ROOTS request that lists no roots, which asks for the complete replicas on this node.

        ``partitions`` lists the partitions of those replicas.

        Raises:
            PeerProtocolError: The request names an unknown keyspace.
        """
        if head.epoch != self._topology.epoch or head.space in self._topology.dropped_spaces:
            out.send_peer(peer, self._background.refusal(head.batch))
        elif all(each.space != head.space for each in self._keyspaces.values()):
            raise PeerProtocolError("an anti-entropy request names an unknown keyspace")
        else:
            self._background.begin(_SERVING, peer, _respond(partitions), out, urgent=True, answers=head.batch)

    def _answer(self, peer: NodeIndex, keyspace: Keyspace, kind: int, frame: bytes) -> Work:
        if kind == frames.WANTED:
            return self._serve_wanted(frames.read_wanted(frame))
        if kind == frames.BUCKETS:
            partition, count, sums = frames.read_partition(frame)
            if partition >= self._topology.partitions:
                raise PeerProtocolError(f"a BUCKETS request names partition {partition}, which does not exist")
            return self._durably(self._compare_buckets(keyspace, partition, count, sums))
        if kind == frames.CHANGED:
            named = frames.read_numbers(frame[HEAD_BYTES:])
            if len(named) != 1 or named[0] >= self._topology.partitions:
                raise PeerProtocolError("a CHANGED request must name exactly one existing partition")
            return self._serve_changed(keyspace.engine_head(named[0]))
        roots = frames.read_numbers(frame[HEAD_BYTES:])
        if len(roots) != len(self._shared[peer]):
            raise PeerProtocolError(f"received {len(roots)} roots for {len(self._shared[peer])} shared partitions")
        return self._durably(self._compare_roots(keyspace, self._shared[peer], roots))

    def _durably(self, comparison: Work) -> Work:
        rollbacks = self._replica.rollbacks
        response = yield from comparison
        yield from until_durable(self._replica, rollbacks)
        return response

    # ── initiator ──

    def _exchange(self, peer: NodeIndex, is_all: bool) -> Work:
        is_whole, compared, rollbacks = True, list[bytes](), self._replica.rollbacks
        for keyspace in list(self._keyspaces.values()):
            if self._replica.is_rebuilding:
                yield from self._filling.stream_from(peer, keyspace)
                compared += self._filling.comparable_heads(peer, keyspace)
            for partition in (yield from self.differing(keyspace, peer)):
                if not is_all and self._far.should_skip(peer, partition, self._links.reachable()):
                    is_whole = False
                    continue
                try:
                    yield from self.reconcile(keyspace, partition)
                except (CorruptionError, PeerCannotServe):
                    # A corrupt replica cannot be compared, and a node with a full disk cannot store records.
                    is_whole = False
        self._metrics.merkle_exchanges_total += 1
        if is_whole:
            yield from until_durable(self._replica, rollbacks)
            self._filling.compared(peer, compared)
            self._replica.uncompared &= ~(1 << peer)
            yield PeerRequest(frames.EQUAL, 0, b"")
        return b""

    def complete_at_peer(self, keyspace: Keyspace) -> Generator[PeerRequest | None, bytes, Sequence[int]]:
        """Return the partitions that the peer owns and has completely, with no rebuild or incoming move in progress."""
        return frames.read_numbers((yield PeerRequest(frames.ROOTS, keyspace.space, b"")))

    def differing(self, keyspace: Keyspace, peer: NodeIndex) -> Generator[PeerRequest | None, bytes, list[int]]:
        """Return the shared partitions whose roots differ from the peer's.

        A write during the comparison makes a partition differ briefly. A partition is therefore returned only if it
        differs in two consecutive comparisons.
        """
        partitions = self._shared.get(peer, [])
        heads = list(map(keyspace.engine_head, partitions))
        differing = set(partitions)
        for _ in range(2):
            roots = yield from self.trees.roots(heads)
            if partitions != self._shared.get(peer):
                # The topology has changed, so the peer would match the roots to the wrong partitions.
                raise PeerCannotServe
            differing &= set(
                frames.read_numbers((yield PeerRequest(frames.ROOTS, keyspace.space, frames.numbers(roots))))
            )
            if not differing:
                break
        return sorted(differing)

    def _exchange_one(self, partition: int) -> Work:
        for keyspace in list(self._keyspaces.values()):
            yield from self.reconcile(keyspace, partition)
        return b""

    def copy(self, keyspace: Keyspace, partition: int) -> Step:
        """Copy a partition from the peer. Stream all of it if the local replica is nearly empty, and then reconcile."""
        head = keyspace.engine_head(partition)
        if is_nearly_empty(self._replica, head):
            # Building the Merkle tree afterwards is cheaper than updating it for each incoming record.
            self._replica.changes.forget(head)
            yield from receive(keyspace, partition)
        yield from self.reconcile(keyspace, partition)

    def reconcile(self, keyspace: Keyspace, partition: int) -> Step:
        """Exchange records with the peer until each side has all records that the other side had at the start.

        Each round handles a subset of the buckets. The loop does not wait for the replicas to be equal, because that
        may never happen while the partition is being written.
        """
        rollbacks = self._replica.rollbacks
        yield from self._reconcile_in_rounds(keyspace, partition)
        yield from until_durable(self._replica, rollbacks)

    def _reconcile_in_rounds(self, keyspace: Keyspace, partition: int) -> Step:
        head = keyspace.engine_head(partition)
        for _ in range(_MAX_ROUNDS):
            tree = yield from self.trees.tree(head)
            if all(each.space != keyspace.space for each in self._keyspaces.values()):
                # The keyspace was dropped. Its records are removed without updating the tree, so the tree is invalid.
                raise PeerCannotServe
            payload = frames.partition_payload(partition, tree.keys, tree.sums)
            buckets, peer_fingerprints = frames.read_differing(
                (yield PeerRequest(frames.BUCKETS, keyspace.space, payload))
            )
            missing: list[bytes] = []
            if buckets:
                yield from self.trees.read(head, partial(_compare, frozenset(buckets), peer_fingerprints, missing))
            if not missing and not peer_fingerprints:
                return
            yield from self._send_records(missing)
            if peer_fingerprints:
                yield PeerRequest(frames.WANTED, keyspace.space, pack_full_column(list(peer_fingerprints)))
            if frames.NO_MORE in buckets:
                return
        raise PeerCannotServe

    # ── responder ──

    def _compare_roots(self, keyspace: Keyspace, partitions: Sequence[int], peer_roots: Sequence[int]) -> Work:
        yield from self._filling.wait_for_streams()
        mine = yield from self.trees.roots(list(map(keyspace.engine_head, partitions)))
        found = zip(partitions, mine, peer_roots, strict=True)
        return frames.numbers([partition for partition, own, peer_root in found if own != peer_root or own == DAMAGED])

    def _compare_buckets(self, keyspace: Keyspace, partition: int, count: int, sums: array[int]) -> Work:
        head = keyspace.engine_head(partition)
        if not count:
            yield from send_partition(self._replica, head, self._metrics, self._frame_bytes)
            return frames.differing_payload([], [], [])
        yield from self._filling.wait_for_streams()
        tree = yield from self.trees.tree(head)
        most = max(1, _ROUND_KEYS * BUCKETS // max(count, tree.keys, 1))
        differing = tree.differing(sums)
        buckets = differing[:most]
        found: dict[bytes, int] = {}
        if buckets:
            yield from self.trees.read(head, partial(_add_fingerprints, frozenset(buckets), found))
            if len(differing) <= most:
                buckets.append(frames.NO_MORE)
        return frames.differing_payload(buckets, list(found), list(found.values()))

    def _serve_changed(self, head: bytes) -> Work:
        name, keys = self._replica.changes.listed.setdefault(head, (next(self._list_names), set()))
        lacks = frames.LACKS if self._replica.is_rebuilding else b""
        try:
            for key in sorted(keys):
                self._replica.multi_get([key])
        except CorruptionError:
            lacks = frames.LACKS
        yield from self._send_records(sorted(keys))
        return name + lacks

    def _replay_hints(self, missed: list[bytes]) -> Work:
        # First send an empty request and wait for the response, which shows that the peer's end of the link is up. If
        # the writes were replayed earlier, their acknowledgements would be lost.
        yield PeerRequest(frames.WANTED, self.any_space, pack_full_column([]))
        yield from self._send_records(missed)
        return b""

    def _serve_wanted(self, keys: list[bytes]) -> Work:
        yield from self._send_records(keys)
        return b""

    # ── both roles ──

    def _send_records(self, keys: Sequence[bytes]) -> Step:
        """Send the local records at ``keys`` to the peer, and wait for the acknowledgement of each frame."""
        at, count, is_whole = 0, _WRITE_KEYS, True
        while at < len(keys):
            chosen = list(keys[at : at + count])
            records = fitting_prefix(self._replica.present_slice(chosen), self._frame_bytes)
            at, count = at + len(records), min(_WRITE_KEYS, 2 * len(records))
            present = [(key, record) for key, record in zip(chosen, records, strict=False) if record is not None]
            if present:
                payload = write_payload([key for key, _ in present], [record for _, record in present])
                self._metrics.merkle_keys_repaired_total += len(present)
                refused = yield PeerRequest(WRITE, 0, NO_DIGEST + payload)
                if int.from_bytes(refused[:4], "little") == len(present):
                    # The peer's disk is full, or all of these records are corrupt there and are being repaired.
                    raise PeerCannotServe
                is_whole = is_whole and not any(refused[:4])
        if not is_whole:
            raise PeerCannotServe


def _respond(partitions: Sequence[int]) -> Work:
    yield None
    return frames.numbers(partitions)


def _add_fingerprints(buckets: frozenset[int], found: dict[bytes, int], pairs: Sequence[tuple[bytes, bytes]]) -> None:
    """Add the fingerprints of the records in ``buckets`` to ``found``."""
    found.update({key: fingerprint(key, record) for key, record in pairs if bucket_of(key) in buckets})


def _compare(
    buckets: frozenset[int],
    peer_fingerprints: dict[bytes, int],
    missing: list[bytes],
    pairs: Sequence[tuple[bytes, bytes]],
) -> None:
    """Compare the local records ``pairs`` in ``buckets`` with the peer's fingerprints.

    A key whose record matches is removed from ``peer_fingerprints``. A key whose record is absent or different on the
    peer is added to ``missing``.
    """
    for key, record in pairs:
        if bucket_of(key) in buckets:
            if peer_fingerprints.get(key) == fingerprint(key, record):
                del peer_fingerprints[key]
            else:
                missing.append(key)
