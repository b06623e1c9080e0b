"""Background removal of expired records. Each group's leader finds them in the time index, in small steps.

A *pass* reads the partitions of one group in which a record may have expired. The index returns a record until it is
gone, so the next pass repeats a removal that was not committed.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from kvbus.consensus.group import Group
from kvbus.core.keyspace import ENGINE_HEAD_BYTES
from kvbus.errors import CorruptionError
from kvbus.store.time_index import TimeIndex
from kvbus_modes.cp.raft.entries import death_times

_MAX_READS, _MAX_STEP_KEYS, _MAX_STEP_BYTES = 8, 1200, 4 << 20
"""The limits on one step, which bound the delay of requests."""
_FEW_KEYS = 12
"""A step ends early after a full read that finds fewer expired records than this."""
_BATCH_KEYS, _INTERVAL_SECONDS_PER_KEY, _MAX_INTERVAL_SECONDS = 500, 0.1, 2.0
_BATCH_KEYS_PER_READ = 100
"""The next pass waits for this many expired records for each read of this pass. A read examines about 400 records."""
_CORRUPT_PAUSE_SECONDS = 600.0


@dataclass(slots=True)
class _Progress:
    """The state of the removal in one group.

    Attributes:
        starts: The next engine key of each partition that the current pass has not finished.
        expired_count: The number of expired records that the pass has found.
        read_count: The number of reads of the time index in the pass.
        removal_index: The log index of the last removal. The next pass waits until that entry is applied.
        due_at: The time from which the group may take its next step.
        began_ms: The start of the current pass, even if that pass has nothing to read.
        began_at: The same start on the monotonic clock.
        caught_up_ms: The start of the previous pass, which found all records that had expired by then.
        is_first_pass: Whether the current pass is the first since this node became the leader.
        corrupt_until: The time until which passes skip each corrupt partition.
    """

    starts: list[bytes] = field(default_factory=list[bytes])
    expired_count: int = 0
    read_count: int = 0
    removal_index: int = 0
    due_at: float = 0.0
    began_ms: float = inf
    began_at: float = 0.0
    caught_up_ms: float = inf
    is_first_pass: bool = True
    corrupt_until: dict[bytes, float] = field(default_factory=dict[bytes, float])

    def interval_seconds(self) -> float:
        """Return the time from the start of a pass to that of the next, in which one batch of records expires.

        Records that are removed together share block reads and a log entry. If the expired records are scattered among
        live ones, each pass reads the same blocks, so the batch is larger. Rare expiries are removed promptly.
        """
        seconds_per_key = (self.began_ms - self.caught_up_ms) / 1000 / max(self.expired_count, 1)
        batch_keys = max(_BATCH_KEYS, _BATCH_KEYS_PER_READ * self.read_count)
        return min(batch_keys * seconds_per_key, self.expired_count * _INTERVAL_SECONDS_PER_KEY, _MAX_INTERVAL_SECONDS)


class ExpiryCollector:
    """Finds expired records.

    The callback ``prefixes`` returns the prefixes under which the engine stores a group's records. The callback
    ``on_corrupt`` receives the id of a group whose data is unreadable.

    Attributes:
        is_scanning: Whether the last poll left a pass unfinished.
    """

    def __init__(
        self,
        index: TimeIndex,
        groups: Mapping[int, Group],
        prefixes: Callable[[int], Sequence[bytes]],
        on_corrupt: Callable[[int], object],
    ) -> None:
        self._index, self._groups, self._prefixes, self._on_corrupt = index, groups, prefixes, on_corrupt
        # The progress of each group that this node leads.
        self._progress: dict[int, _Progress] = {}
        self.is_scanning = False

    def lag_ms(self, wall_ms: int) -> float:
        """Return how long the oldest expired record has waited for its removal."""
        return max((self._lag_ms(progress, wall_ms) for progress in self._progress.values()), default=0.0)

    def poll(self, led_groups: Sequence[int], now: float, wall_ms: int) -> tuple[int, list[bytes]]:
        """Take a step in the group that has waited the longest, and return the group and the keys to remove.

        ``led_groups`` lists the groups that this node leads. The caller must propose the removal immediately.
        """
        self._progress = {each: self._progress.get(each) or _Progress() for each in led_groups}
        for group_id, progress in self._progress.items():
            if not progress.starts and progress.due_at <= now:
                self._begin_pass(group_id, progress, now, wall_ms)
        waiting = [(progress.due_at, group_id) for group_id, progress in self._progress.items() if progress.starts]
        if not waiting:
            self.is_scanning = False
            return 0, []
        _, group_id = min(waiting)
        progress = self._progress[group_id]
        if keys := self._read(group_id, progress, now, wall_ms):
            progress.expired_count += len(keys)
            progress.removal_index = self._groups[group_id].log.last_index + 1
        progress.due_at = now if progress.starts else max(now, progress.began_at + progress.interval_seconds())
        self.is_scanning = len(waiting) > 1 or bool(progress.starts)
        return group_id, keys

    def _lag_ms(self, progress: _Progress, wall_ms: int) -> float:
        earliest_ms = min(
            (self._index.earliest_death_ms(start[:ENGINE_HEAD_BYTES]) for start in progress.starts), default=inf
        )
        # A record that was written with an old expiry time has not waited that long.
        return max(0.0, wall_ms - max(earliest_ms, progress.caught_up_ms))

    def _begin_pass(self, group_id: int, progress: _Progress, now: float, wall_ms: int) -> None:
        log = self._groups[group_id].log
        if log.applied_index < progress.removal_index <= log.last_index:
            return
        progress.starts = [
            head
            for head in self._prefixes(group_id)
            if self._index.earliest_death_ms(head) <= wall_ms and progress.corrupt_until.get(head, now) <= now
        ]
        progress.is_first_pass = progress.began_ms == inf
        progress.caught_up_ms, progress.began_ms = min(progress.began_ms, wall_ms), wall_ms
        progress.began_at = now
        progress.expired_count = progress.read_count = 0

    def _read(self, group_id: int, progress: _Progress, now: float, wall_ms: int) -> list[bytes]:
        """Continue a pass, and return the expired keys."""
        keys, size_bytes = list[bytes](), 0
        for _ in range(_MAX_READS):
            if not progress.starts or len(keys) >= _MAX_STEP_KEYS or size_bytes >= _MAX_STEP_BYTES:
                break
            start = progress.starts.pop()
            progress.read_count += 1
            try:
                pairs, next_start = self._index.read_dead(start, wall_ms)
            except CorruptionError:
                # A corrupt leader transfers its leadership, and the next leader removes the expired records.
                self._on_corrupt(group_id)
                progress.corrupt_until[start[:ENGINE_HEAD_BYTES]] = now + _CORRUPT_PAUSE_SECONDS
                continue
            if progress.is_first_pass:
                # These records have also waited under the previous leader. An empty record has no expiry time.
                expiries_ms = filter(None, death_times([record for _, record in pairs]))
                progress.caught_up_ms = min([progress.caught_up_ms, *expiries_ms])
            keys += [key for key, _ in pairs]
            size_bytes += sum(len(record) for _, record in pairs)
            if next_start is not None:
                progress.starts.append(next_start)
                if len(pairs) < _FEW_KEYS:
                    break
        return keys
