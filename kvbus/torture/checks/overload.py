"""The checkers of overload runs: goodput during a spike, and latency and backlog after it."""

from collections.abc import Mapping, Sequence
from math import inf
from statistics import median
from typing import NamedTuple

from kvbus.core.keyspace import AFTER_KEYS, DEFAULT_KEYSPACE, ENGINE_HEAD_BYTES
from kvbus.sim.world import World
from kvbus.testing.history import Outcome
from kvbus.testing.verdict import Verdict

DEADLINE_MS = 2000
_DEADLINE_SECONDS = DEADLINE_MS / 1000
_MIN_GOODPUT = 0.7
_MAX_TIMEOUT_SHARE = 0.01
_MIN_LIGHT_SHARE = 0.95
_COLLECTION_SECONDS = 4.0
"""The time in which an idle cluster removes a dead record. Only older records count as backlog."""
_MIN_COLLECTED_SHARE = 0.25
"""The share of the overdue records that must be removed even during the spike."""


class Sample(NamedTuple):
    """The outcome of one operation, with the start and the end of its batch."""

    start: float
    end: float
    outcome: Outcome


class Period(NamedTuple):
    """An interval of virtual time."""

    start: float
    end: float

    def completed(self, samples: Sequence[Sample]) -> list[Sample]:
        """Return the operations that ended in this period."""
        return [each for each in samples if self.start <= each.end < self.end]

    def goodput(self, samples: Sequence[Sample]) -> float:
        """Return the number of operations per second that succeeded within their deadline."""
        return sum(map(_is_good, self.completed(samples))) / (self.end - self.start)


class Garbage(NamedTuple):
    """The number of dead keys that all nodes have removed, and the number of overdue ones that a node still stores."""

    collected: int
    backlog: int


def count_garbage(world: World, dead_at: Mapping[bytes, float]) -> Garbage:
    """Count the dead keys in the engines, without relying on the backlog that the nodes report."""
    stored: set[bytes] = set()
    for process in world.processes.values():
        if process.is_up:
            for head in map(process.node.keyspaces[DEFAULT_KEYSPACE].engine_head, range(world.topology.partitions)):
                pairs = process.engine.scan(head, head + AFTER_KEYS)
                stored.update(key[ENGINE_HEAD_BYTES:] for key, record in pairs if record)
    remaining = [at for key, at in dead_at.items() if key in stored]
    return Garbage(
        len(dead_at) - len(remaining), sum(at < world.timeline.now - _COLLECTION_SECONDS for at in remaining)
    )


def goodput(samples: Sequence[Sample], spike: Period, capacity: float) -> Verdict:
    """Check that an overloaded cluster completes most of what it can, and refuses the rest instead of timing out."""
    completed, share = spike.completed(samples), spike.goodput(samples) / capacity
    timeouts = sum(each.outcome != "failed" and not _is_good(each) for each in completed) / max(1, len(completed))
    return Verdict(
        checker="goodput", ok=share >= _MIN_GOODPUT and timeouts <= _MAX_TIMEOUT_SHARE, judged=len(completed),
        reason=f"the goodput was {share:.2f} of {capacity:.0f} operations per second, and {timeouts:.1%} timed out",
    )  # fmt: skip


def fairness(samples: Sequence[Sample], spike: Period, checker: str = "fairness") -> Verdict:
    """Check that the light clients, whose operations are ``samples``, are served promptly during the spike."""
    completed = spike.completed(samples)
    count = sum(_latency(each) <= _DEADLINE_SECONDS / 2 for each in completed)
    return Verdict(
        checker=checker, ok=count >= _MIN_LIGHT_SHARE * max(1, len(completed)), judged=len(completed),
        reason=f"{count} of {len(completed)} operations of light clients succeeded within half of their deadline",
    )  # fmt: skip


def latency(samples: Sequence[Sample], before: Period, after: Period) -> Verdict:
    """Check that no operation fails under the normal load, and that the spike has at most doubled the latency.

    The periods have too few batches for a stable 99th percentile, so the check compares the 90th.
    """
    earlier, later = (sorted(map(_latency, period.completed(samples))) or [inf] for period in (before, after))
    normal, final = (seconds[len(seconds) * 9 // 10] for seconds in (earlier, later))
    return Verdict(
        checker="latency", ok=final <= 2 * normal and inf not in earlier + later, judged=len(later),
        reason=f"the p90 was {normal * 1000:.0f} ms with {earlier.count(inf)} failures before the spike, "
        f"and {final * 1000:.0f} ms with {later.count(inf)} failures after it",
    )  # fmt: skip


def served(checker: str, samples: Sequence[Sample], period: Period) -> Verdict:
    """Check that every operation that ended in ``period`` succeeded within its deadline."""
    completed = period.completed(samples)
    count = sum(map(_is_good, completed))
    reason = f"{count} of {len(completed)} operations succeeded"
    return Verdict(checker=checker, ok=0 < count == len(completed), judged=len(completed), reason=reason)


def reads(gets: Sequence[Sample], puts: Sequence[Sample], period: Period) -> Verdict:
    """Check that the gets on a connection do not wait for its throttled puts. They may still wait for the window."""
    get, put = (median(list(map(_latency, period.completed(each))) or [inf]) for each in (gets, puts))
    return Verdict(
        checker="reads", ok=get < put / 4, judged=len(period.completed(gets)),
        reason=f"the median get took {get * 1000:.0f} ms, and the median put {put * 1000:.0f} ms",
    )  # fmt: skip


def counted(checker: str, count: int, what: str, *, is_expected: bool) -> Verdict:
    """Check that the nodes have counted an event if it ``is_expected``, and otherwise that they have not."""
    return Verdict(checker=checker, ok=bool(count) == is_expected, judged=1, reason=f"the nodes counted {count} {what}")


def backlog(before: Garbage, during: Garbage, later: Sequence[Garbage]) -> Verdict:
    """Check that collection continues during the spike, and that the backlog then falls to half of its peak."""
    collected = during.collected - before.collected
    peak, final = max(each.backlog for each in (during, *later)), later[-1].backlog
    return Verdict(
        checker="backlog", judged=later[-1].collected + final,
        ok=collected >= _MIN_COLLECTED_SHARE * (collected + during.backlog) and final <= peak / 2,
        reason=f"{collected} dead keys were removed during the spike and {during.backlog} were overdue; "
        f"the backlog peaked at {peak} keys and ended at {final}",
    )  # fmt: skip


def _latency(sample: Sample) -> float:
    return sample.end - sample.start if sample.outcome == "ok" else inf


def _is_good(sample: Sample) -> bool:
    return _latency(sample) <= _DEADLINE_SECONDS
