"""Tracks which members have a full disk. Each member reports that with a flag in its Raft frames.

A leader proposes new data only while a majority has room for it. An entry that no majority can store would block the
log, and with it the deletes that could free space. If a disk fills while such an entry is in flight, the follower
stores the entry in its reserve.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress

from kvbus.consensus.group import Group
from kvbus.consensus.leader import MAX_BACKOFF_SECONDS
from kvbus.consensus.messages import AppendEntries
from kvbus.core.health.signals import Impairment
from kvbus.core.keyspace import space_of_key
from kvbus.core.quorum import mask_of
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.engine import Engine
from kvbus.ports.mode import ModeContext
from kvbus.store.disk_reserve import FULL_DISK_ADVICE, WriteKind, reserve_of
from kvbus_modes.cp.raft.entries import Change, decode
from kvbus_modes.cp.raft.receipts import ReceiptKeys

_STUCK_SECONDS = 30.0
_REFUSAL_SECONDS = MAX_BACKOFF_SECONDS + 1.0
"""A refusal expires after this time, because a leader that still wanted to send the entry would have repeated it."""


def touched_bytes(engine: Engine, keys: Sequence[bytes]) -> int:
    """Return the size of a put that needs as much space as a touch, which rewrites its records but has no values."""
    try:
        return sum(map(len, filter(None, engine.multi_get(keys)))) // 2
    except CorruptionError:
        # Applying the touch reports the corruption.
        return 0


def fitting_count(
    engine: Engine,
    receipt_keys: ReceiptKeys,
    entries: Sequence[bytes],
    kind: WriteKind = WriteKind.REPLICATED_DATA,
    dropped: Container[int] = (),
) -> int:
    """Return how many of another member's entries, from the first one on, this node has room for.

    ``kind`` applies to the entries with new data. Touches, deletes and the receipts of deletes always fit. So do the
    writes to the keyspaces whose numbers are in ``dropped``.
    """
    reserve = reserve_of(engine)
    for at, entry in enumerate(entries if reserve.size_bytes else ()):
        if not reserve.admit(len(entry), kind):
            change = decode(entry)
            puts = (key for key, value in zip(change.keys, change.values, strict=True) if value is not None)
            if any(not receipt_keys.is_receipt(key) and space_of_key(key) not in dropped for key in puts):
                return at
    return len(entries)


class FullDisks:
    """The full disks that one node knows of: its own ``reserve``, and the peers that its links mark as ``FULL``."""

    def __init__(self, context: ModeContext) -> None:
        self._context = context
        self.reserve = reserve_of(context.engine)
        # The time since which each full follower has been behind, by its group, its node and its match index.
        self._stuck_since: dict[tuple[int, int, int], float] = {}
        # The time of the refusal in each group whose latest entries did not fit.
        self._refused_at: dict[int, float] = {}
        # The highest index in each group for which this node has had no room.
        self._refused_index: dict[int, int] = {}

    def record_flag(self, peer: NodeIndex, *, is_full: bool) -> None:
        """Record whether a peer's Raft frame has reported a full disk."""
        self._context.links.mark_peer(Impairment.FULL, peer, is_impaired=is_full)

    def trim_for_stuck_followers(self, groups: Mapping[int, Group], now: float) -> None:
        """Trim the logs that a full follower cannot replay, so that it receives a snapshot instead.

        In the log, the deletes that would free its space come after the values for which it has no room.
        """
        full = self._context.links.full_among(self._context.links.reachable())
        if not (full or self._stuck_since):
            return
        stuck = [
            (group_id, peer, follower.match_index)
            for group_id, group in groups.items()
            if group.leader_state is not None
            for peer, follower in group.leader_state.progress.items()
            if full >> peer & 1
            and follower.match_index < group.log.applied_index
            and follower.next_index >= group.log.first_available_index
        ]
        self._stuck_since = {each: self._stuck_since.get(each, now) for each in stuck}
        for (group_id, _, _), since in self._stuck_since.items():
            if now >= since + _STUCK_SECONDS:
                with suppress(ReadOnly):
                    groups[group_id].log.abandon_lagging_members()

    def fitting_part(
        self, group_id: int, message: AppendEntries, receipt_keys: ReceiptKeys, now: float, out: Effects
    ) -> AppendEntries:
        """Return a leader's message up to the first entry for which this node has no room."""
        refused_index = self._refused_index.get(group_id, 0)
        # If a refused entry is sent again and is still not committed, the group cannot commit it without this node.
        is_awaited = message.commit <= message.previous_index < refused_index
        kind = WriteKind.URGENT if is_awaited else WriteKind.REPLICATED_DATA
        # The entries of a dropped keyspace never become records, and their space is freed only after their commit.
        dropped = self._context.topology.dropped_spaces if is_awaited and not self.reserve.refuses(kind) else ()
        count = fitting_count(self._context.engine, receipt_keys, message.entries, kind, dropped)
        self._refused_at.pop(group_id, None)
        if count < len(message.entries):
            self._refused_at[group_id] = now
            if not self.reserve.reports_full:
                out.trace("read_only", reason=f"the disk has no room for a Raft entry: {FULL_DISK_ADVICE}")
            if not is_awaited:
                self._refused_index[group_id] = max(refused_index, message.previous_index + len(message.entries))
        self.reserve.refuses_entries = bool(self._refused_at)
        return message._replace(terms=message.terms[:count], entries=message.entries[:count])

    def expire_refusals(self, now: float) -> None:
        """Forget the refused entries that no leader has sent again."""
        if self._refused_at:
            self._refused_at = {group: at for group, at in self._refused_at.items() if now < at + _REFUSAL_SECONDS}
            self.reserve.refuses_entries = bool(self._refused_at)

    def applicable_count(self, entries: Sequence[bytes], index_bytes: Callable[[Change], int]) -> int:
        """Return how many committed entries can be applied now.

        Some entries are small in the log, but large when applied: touches, and those that add ``index_bytes``.
        """
        for at, change in enumerate(map(decode, entries)):
            size_bytes = index_bytes(change)
            if change.is_touch:
                size_bytes += touched_bytes(self._context.engine, change.keys)
            if (size_bytes or change.is_touch) and not self.reserve.admit(size_bytes, WriteKind.APPLY):
                return at
        return len(entries)

    def majority_error(self, group_id: int, group: Group | None) -> ReadOnly | None:
        """Return the error for new data if full disks leave a group without a majority that can store it.

        Learners do not count, because they can commit an entry only together with all other members.
        """
        voters = self._context.topology.raft_voters[group_id]
        reachable = mask_of(voters) & self._context.links.reachable()
        if not (full := self._full_voters(group_id)):
            return None
        followers = group.leader_state.progress if group is not None and group.leader_state is not None else {}
        learners = mask_of([peer for peer, follower in followers.items() if follower.learner_generation])
        if (reachable & ~full & ~learners).bit_count() <= len(voters) // 2 < reachable.bit_count():
            return ReadOnly(f"{self.describe(group_id)}: {FULL_DISK_ADVICE}")
        return None

    def describe(self, group_id: int) -> str:
        """Return a clause that names a group's reachable members with a full disk, or an empty string."""
        full = self._context.topology.names(self._full_voters(group_id))
        return f"the disk is full on {', '.join(full)}" if full else ""

    def _full_voters(self, group_id: int) -> NodeMask:
        voters = mask_of(self._context.topology.raft_voters[group_id]) & self._context.links.reachable()
        return self._context.links.full_among(voters) | voters & self.reserve.is_full << self._context.me
