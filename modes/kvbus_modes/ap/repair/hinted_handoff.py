"""Hinted hand-off: copies that this node holds for others go home as soon as their owners can be reached.

Whatever lies here of a partition that this node does not own *is* a hint. Owners that are back get it at once; it is
removed when all of them have it, but for what was written meanwhile.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from itertools import islice

from kvbus.core.keyspace import AFTER_ALL, Keyspace, partition_of_key
from kvbus.core.quorum import mask_of
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.mode import ModeContext
from kvbus_modes.ap.frames import that_fit
from kvbus_modes.ap.repair.anti_entropy import AntiEntropy
from kvbus_modes.ap.repair.background import Ask, Background, CorruptThere, UnreadableThere, Work, asking
from kvbus_modes.ap.repair.salvage import send_readable, write_to
from kvbus_modes.ap.replica.store import Replica

_NAME = "fallback copies"
_BATCH_KEYS = 128
_LONGEST_PAUSE_SECONDS = 64.0
# The first pause is a second.
_AT_ONCE = 0.0, 0.5


class HandOff:
    """What this node may hold of partitions that it does not own, and which owners have all of that."""

    def __init__(
        self,
        context: ModeContext,
        keyspaces: Mapping[str, Keyspace],
        replica: Replica,
        background: Background,
        anti_entropy: AntiEntropy,
    ) -> None:
        self._me = context.me
        self._links = context.links
        self._metrics = context.metrics
        self._replica = replica
        self._background = background
        self._keyspaces = keyspaces
        self._anti_entropy = anti_entropy
        # To whom this node's own copy of a partition has moved: that one is compared with it instead of sent all of it.
        self._takers: dict[bytes, NodeIndex] = {}
        self._topology = context.topology
        self._owners = self._owners_elsewhere()
        # By partition, the nodes (bits) that have what is here: this one as soon as it has looked, which a start has to
        # do everywhere.
        self._given = dict.fromkeys(self._owners, 0)
        # Whether something has happened since the present look at them began.
        self._is_due = False
        self._now = 0.0
        # How often the disk has taken changes back.
        self._taken_back = 0
        # By partition that is written while an owner is away: when all of it is sent again, and the pause before that.
        self._next: dict[bytes, tuple[float, float]] = {}

    def renew(self) -> None:
        """Follow a newer topology: what this node owns by now stays, and what it does not own any more goes."""
        before, self._owners = self._owners, self._owners_elsewhere()
        for partition, move in self._topology.state.moves.items():
            heads = [keyspace.engine_head(partition) for keyspace in self._keyspaces.values()]
            if move.giver == self._me and heads[0] not in before:
                self._takers.update(dict.fromkeys(heads, move.taker))
        self._takers = {head: taker for head, taker in self._takers.items() if taker in self._owners.get(head, ())}
        self._given = {
            head: self._given.get(head, 0) if before.get(head) == owners else 0
            for head, owners in self._owners.items()
            if head in self._given or before.get(head) != owners
        }

    def _owners_elsewhere(self) -> dict[bytes, tuple[NodeIndex, ...]]:
        """Return by partition who is to get what is here; copies for the future owner of a partition stay."""
        state = self._topology.state
        found: dict[bytes, tuple[NodeIndex, ...]] = {}
        for partition, owners in enumerate(state.owners):
            if self._me not in owners and self._me not in state.goal[partition]:
                found |= {keyspace.engine_head(partition): owners for keyspace in self._keyspaces.values()}
        return found

    def begin(self, tick: Tick, out: Effects) -> None:
        """Hand over what owners that can be reached do not have yet."""
        self._now = tick.now
        if tick.links:
            self._next.clear()
        for head in sorted(self._replica.changes.written & self._owners.keys()):
            self._given.setdefault(head, 0)
        self._is_due = True
        if self._given and self._me not in self._background.peers(_NAME):
            self._background.begin(_NAME, self._me, self._hand_over_all(), out, urgent=not self._takers)

    def look_again(self) -> None:
        """Take note that the disk has taken changes back: what was removed may be here again."""
        self._given = dict.fromkeys(self._owners, 0) | self._given
        self._taken_back += 1

    def pending(self) -> int:
        """Return the number of partitions of which copies may wait here for their owners."""
        return len(self._given.keys() | self._replica.changes.written & self._owners.keys())

    def _hand_over_all(self) -> Work:
        while self._is_due:
            self._is_due = False
            for head in list(self._given):
                if head not in self._given:
                    continue
                try:
                    yield from self._hand_over_or_salvage(head)
                except (CorruptionError, ReadOnly, UnreadableThere):
                    # It is tried again when something has changed; other partitions need not wait for it.
                    continue
        return b""

    def _hand_over_or_salvage(self, head: bytes) -> Generator[Ask | None, bytes, None]:
        try:
            yield from self._hand_over(head)
        except CorruptThere:
            # A corrupt target cannot be compared with, so all owners are sent the records instead.
            self._takers.pop(head, None)
        except CorruptionError:
            if head in self._owners:
                yield from self.discard_corrupt(head, self._owners[head])
                self._replica.changes.written.discard(head)
                self._takers.pop(head, None)
                self._given.pop(head, None)

    def discard_corrupt(self, head: bytes, receivers: Sequence[NodeIndex]) -> Generator[Ask | None, bytes, None]:
        """Send ``receivers`` every readable record of a corrupt partition, and then drop the partition here.

        Raises:
            UnreadableThere: a receiver is unreachable or refuses a record, or the partition's placement has changed.
            ReadOnly: the disk is full.
        """
        changes, partition, before = self._replica.changes, partition_of_key(head), self._topology.state
        if head in changes.watched or not receivers or mask_of(receivers) & ~self._links.reachable():
            raise UnreadableThere
        fresh = changes.watch(head)
        try:
            yield from send_readable(self._replica, head, receivers)
            while True:
                state = self._topology.state
                if (state.owners[partition], state.goal[partition]) != (
                    before.owners[partition],
                    before.goal[partition],
                ):
                    raise UnreadableThere
                if not fresh and self._replica.drop(head):
                    break
                chosen = sorted(fresh)[:_BATCH_KEYS]
                found = dict(zip(chosen, that_fit(self._replica.present(chosen)), strict=False))
                fresh.difference_update(found)
                if keys := [key for key in found if found[key]]:
                    yield from write_to(receivers, keys, list(filter(None, found.values())))
                else:
                    yield None
        finally:
            changes.watched.pop(head, None)
        self._background.has_written = True
        self._background.traces.append(("corrupt_replica_discarded", {"partition": partition}))

    def _give_up(self, head: bytes, taker: NodeIndex) -> Generator[Ask | None, bytes, None]:
        """Compare this copy with that of who took it over, and remove it but for what is written meanwhile."""
        fresh, taken_back = self._replica.changes.watch(head), self._taken_back
        try:
            space, partition = head[:4], partition_of_key(head)
            keyspace = next(each for each in self._keyspaces.values() if each.engine_head(partition)[:4] == space)
            yield from asking(taker, self._anti_entropy.level(keyspace, partition))
            # To read what is left is cheaper than to follow what goes.
            self._replica.changes.forget(head)
            start = head
            while pairs := list(islice(self._replica.scan(start, head + AFTER_ALL), _BATCH_KEYS)):
                if head not in self._owners:
                    # It has come back to this node.
                    return
                self._replica.remove({key: record for key, record in pairs if key not in fresh})
                self._background.has_written = True
                start = pairs[-1][0] + b"\0"
                yield None
            yield from self._send_rest(head, fresh)
        finally:
            self._replica.changes.watched.pop(head, None)
        self._takers.pop(head, None)
        if not fresh and taken_back == self._taken_back:
            # To look for a rest would go through all that was removed, in one turn.
            self._replica.changes.written.discard(head)
            self._given.pop(head, None)

    def _send_rest(self, head: bytes, fresh: set[bytes]) -> Generator[Ask | None, bytes, None]:
        """Send all owners the records at the keys in ``fresh``, and take these out of it and of this copy."""
        while fresh and (owners := self._owners.get(head)) and not mask_of(owners) & ~self._links.reachable():
            chosen = sorted(fresh)[:_BATCH_KEYS]
            found = dict(zip(chosen, that_fit(self._replica.multi_get(chosen)), strict=False))
            fresh.difference_update(found)
            keys, records = [key for key in found if found[key]], list(filter(None, found.values()))
            if keys:
                yield from write_to(owners, keys, records)
            if self._owners.get(head) != owners:
                fresh.update(found)
                return
            self._replica.forget(keys, records)
            self._background.has_written = True

    def _hand_over(self, head: bytes) -> Generator[Ask | None, bytes, None]:
        """Send one partition's records to the owners that lack them; remove them when none does.

        Owners that are there get most writes directly. So while another one is away, they are sent everything again
        after pauses that double.
        """
        taker = self._takers.get(head)
        if taker is not None:
            move = self._topology.state.moves.get(partition_of_key(head))
            if move is not None and move.giver == self._me:
                # It still compares with this copy, and would send back what is removed here.
                return
            yield from self._give_up(head, taker)
        if head not in self._given:
            # Nothing is left; or it has come back to this node meanwhile, or is to.
            return
        owners = self._owners[head]
        if head in self._replica.changes.written and self._now >= self._next.get(head, _AT_ONCE)[0]:
            self._replica.changes.written.discard(head)
            self._given[head] = 0
        given = self._given[head]
        receivers = [owner for owner in owners if self._links.reachable() >> owner & 1 and not given >> owner & 1]
        if given and not receivers:
            return
        have_it = given | 1 << self._me | sum(1 << owner for owner in receivers)
        is_everywhere = all(have_it >> owner & 1 for owner in owners)
        start, is_empty = head, True
        while pairs := list(islice(self._replica.scan(start, head + AFTER_ALL), _BATCH_KEYS)):
            is_empty = False
            records = [record for record in that_fit([record for _, record in pairs]) if record is not None]
            keys = [key for key, _ in pairs[: len(records)]]
            yield from write_to(receivers, keys, records)
            self._metrics.hint_replays_total += len(keys) * len(receivers)
            if self._owners.get(head) != owners:
                # It has moved meanwhile, perhaps to this node.
                return
            if is_everywhere:
                self._replica.forget(keys, records)
                self._background.has_written = True
            start = keys[-1] + b"\0"
            yield None
            if self._owners.get(head) != owners:
                return
        if is_empty:
            del self._given[head]
        elif is_everywhere:
            # What was written meanwhile is still here.
            self._given[head], self._is_due = 0, True
            self._next.pop(head, None)
        else:
            self._given[head] = have_it
            # A link that has changed since this began has ended the pauses.
            pause = min(self._next.get(head, _AT_ONCE)[1] * 2, _LONGEST_PAUSE_SECONDS)
            self._next[head] = self._now + pause, pause
