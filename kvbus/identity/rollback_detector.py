"""Rollback detection: a node learns from its peers that its data directory has gone back in time.

Every file of a disk image is valid, so a node cannot recognize the image by itself. Each start of a node therefore has
a random id, and each peer remembers the latest *position* that it has seen: a start, and the log sequence number (LSN)
that the node had synced. A peer's hello returns that position, and the node looks for it in its own history.

Source: PEER_PROTOCOL.md, "Rollbacks".
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from kvbus.core.types import Position

MAX_STARTS = 32
"""The number of starts in a node's history."""


class RollbackDetector:
    """This node's history, and the positions at which it last saw its peers.

    Args:
        starts: The node's latest starts with the LSNs that they recovered. The last one is this process.
        peers: The stored position of each peer, by name.
        synced_lsn: Returns the newest LSN that survives a power failure.
        loss: The evidence of a loss whose rebuild has not finished.
        unchecked_since_ms: The time of the earliest start after which the node has not met all members, or 0. If the
            node has gone back in time, it has accepted no write between the rollback and that time.
        unchecked_incarnation: The incarnation of that start.
        seen_at_ms: The time at which each peer's position has last advanced, by name.

    Attributes:
        starts: The history. It begins again with each rebuild, because the rebuild repairs all earlier losses.
        loss: A description of the writes that this node has lost, or empty once the node is rebuilt.
    """

    def __init__(
        self,
        starts: Sequence[Position] = (),
        peers: Mapping[str, Position] | None = None,
        synced_lsn: Callable[[], int] = int,
        loss: str = "",
        unchecked_since_ms: int = 0,
        unchecked_incarnation: int = 0,
        seen_at_ms: Mapping[str, int] | None = None,
    ) -> None:
        self.starts = tuple(starts)
        self.peers = dict(peers or {})
        self.loss = loss
        self.unchecked_since_ms, self.unchecked_incarnation = unchecked_since_ms, unchecked_incarnation
        self.seen_at_ms = dict(seen_at_ms or {})
        self._synced_lsn = synced_lsn
        # The peers whose latest position of this node is in the history.
        self._confirmed_by: set[str] = set()

    @property
    def position(self) -> Position | None:
        """This node's current position, or None if it keeps no history."""
        return self.starts[-1]._replace(lsn=self._synced_lsn()) if self.starts else None

    def restored_at_ms(self) -> int:
        """Return a time before which this node has accepted no write since it went back, or 0 if it has no loss."""
        return self.unchecked_since_ms if self.loss else 0

    def check(self, peer: str, seen: Position) -> bool:
        """Return whether this node still has everything that it had when ``peer`` saw it. If not, set ``loss``."""
        if loss := self._find_loss(seen):
            self.loss = f"{peer} has seen {loss}"
        else:
            self._confirmed_by.add(peer)
        return not loss

    def date_rollback(self, seen: Position, seen_at_ms: int) -> None:
        """Move the unchecked period past the time at which a peer saw this node at the lost position ``seen``.

        An image that was taken in an unchecked period contains the beginning of that period. All versions that it has
        gained since then would otherwise count as written after the rollback, and deleted keys would return.
        """
        if not 0 < self.unchecked_since_ms < seen_at_ms:
            return
        if any(start.start_id == seen.start_id for start in self.starts):
            first_after = seen.incarnation + 1
        else:
            # The starts after the rollback count on from the image, as the lost ones did.
            first_after = min(seen.incarnation, self.starts[-1].incarnation)
        self.unchecked_since_ms, self.unchecked_incarnation = seen_at_ms, max(self.unchecked_incarnation, first_after)

    def _find_loss(self, seen: Position) -> str:
        if not self.starts or seen.incarnation < self.starts[0].incarnation:
            return ""
        if all(start.start_id != seen.start_id for start in self.starts):
            return "a start of this node that its data directory does not record"
        # A log that was too short at any later start has lost records, even if new writes have made it longer again.
        later = [start.lsn for start in self.starts if start.incarnation > seen.incarnation]
        lsn = min([self._synced_lsn(), *later])
        return f"this node at LSN {seen.lsn}, but its log has gone back to LSN {lsn}" if lsn < seen.lsn else ""

    def is_confirmed_by(self, peers: Iterable[str]) -> bool:
        """Return whether all these peers have confirmed the history since this process started."""
        return self._confirmed_by.issuperset(peers)

    def forget_earlier_starts(self) -> None:
        """Begin the history again with this process. Call this when a rebuild begins."""
        self.starts = self.starts[-1:]

    def record_report(self, start_id: int, lsn: int, now_ms: int) -> None:
        """Advance the position of the peer that runs the start ``start_id``. Ignore a report of any other start."""
        for name, position in self.peers.items():
            if position.start_id == start_id and position.lsn < lsn:
                self.peers[name] = position._replace(lsn=lsn)
                self.seen_at_ms[name] = now_ms
