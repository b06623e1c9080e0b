"""The scaling policy: a pure function that decides from recent samples and the time whether to add or remove a node.

The policy is target tracking, as in AWS and Kubernetes. The desired number of nodes is the total load divided by the
target load per node. Scaling out requires this number to exceed the current size continuously for ``out_after``
seconds. Scaling in requires it to stay below the current size for ``in_after`` seconds. A short spike or lull therefore
changes nothing. A cluster that refuses operations needs more nodes whatever its load is, because a slow disk or a CPU
quota can saturate a node at a low load.

A resize goes to the desired number of nodes, but at most doubles or halves the cluster. Refusals stop calling for more
nodes once a larger cluster has served no more work, as happens when the load is on one partition.

A cluster with copysets is cheapest to run if its size is a multiple of the replication factor. A size in between has
more replica sets, and the busiest node may be no less busy. Such a cluster is therefore resized from one multiple to
another, one node at a time.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil

SCALE_IN_THRESHOLD = 0.8
"""A node is removed only if the load per node would then be at most this fraction of the target.

The margin prevents the autoscaler from adding the node again right away.
"""
_TOLERATED_REFUSALS = 0.01
_TRIAL_GROWTH, _MIN_RELIEF = 1.25, 1.1
"""A refusing cluster that has grown by the first factor must serve more work by the second one to grow further."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Rules:
    """The parameters of the policy. The load and disk targets are fractions from 0 to 1. Durations are in seconds."""

    min: int
    max: int
    target: float = 0.6
    disk_target: float = 0.7
    out_after: float = 120.0
    in_after: float = 900.0
    pause: float = 300.0
    stride: int = 1
    """The cluster is resized to multiples of this number, as far as ``min`` and ``max`` allow."""

    def next_size(self, nodes: int, step: int) -> int:
        """Return the size at which scaling out (``step`` is 1) or scaling in (``step`` is -1) from ``nodes`` ends."""
        multiple = nodes // self.stride + 1 if step > 0 else (nodes - 1) // self.stride
        return max(self.min, min(self.max, multiple * self.stride))

    def resized(self, nodes: int, step: int, desired: float) -> int:
        """Return the size at which a resize from ``nodes`` ends, if the cluster needs ``desired`` nodes."""
        size = self.next_size(nodes, step)
        while (following := self.next_size(size, step)) != size and nodes / 2 <= following <= 2 * nodes:
            if not _calls_for_step(self, size, step, desired):
                break
            size = following
        return size

    @property
    def window_seconds(self) -> float:
        """The number of seconds for which a sample affects decisions."""
        return max(self.out_after, self.in_after, self.pause)


@dataclass(frozen=True, kw_only=True, slots=True)
class Sample:
    """One observation of the cluster."""

    at: float
    """The time of the observation, in monotonic seconds."""
    nodes: int
    """The number of members that hold data and are not leaving."""
    load: float | None
    """The mean utilisation of the nodes' event loops since the previous sample, or None if it is unknown."""
    disk: float = 0.0
    """The highest disk utilisation of any node, as a fraction of the space that is available to its data."""
    unavailable: str = ""
    """A description of the members that are suspect or down."""
    change: str = ""
    """A description of the changes in progress: nodes that are joining or leaving, and rebalancing."""
    refused: float = 0.0
    """The fraction of the operations since the previous sample that were refused as ``overloaded``."""
    joining: tuple[str, ...] = ()
    """The nodes that were requested and have not joined yet."""
    is_data_lost: bool = False
    """Whether all replicas of some partitions are lost. The volumes can return only to the same owners."""

    @property
    def is_refusing(self) -> bool:
        """Whether the cluster refuses so many operations that it is too small."""
        return self.refused > _TOLERATED_REFUSALS

    @property
    def work(self) -> float:
        """The number of CPUs that the nodes use together."""
        return self.nodes * (self.load or 0.0)


@dataclass(frozen=True, slots=True)
class Decision:
    """A scaling decision. ``step`` is 1 to add a node, -1 to remove one, and 0 to do nothing."""

    step: int
    cause: str
    """A short, fixed label for the reason."""
    reason: str
    """The reason as text for people, with names and figures."""


def desired_nodes(rules: Rules, sample: Sample) -> float:
    """Return the number of nodes that the cluster needs, which may be fractional.

    This is the smallest number that keeps both the load and the disk usage at or below their targets. An unknown load
    counts as 0. A cluster that refuses operations needs at least one more node.
    """
    by_targets = sample.nodes * max((sample.load or 0.0) / rules.target, sample.disk / rules.disk_target)
    return max(by_targets, sample.nodes + 1) if sample.is_refusing else by_targets


def _calls_for_step(rules: Rules, nodes: int, step: int, desired: float) -> bool:
    """Return whether a cluster that needs ``desired`` nodes should scale out or in from ``nodes``."""
    if step > 0:
        return desired > nodes
    return desired <= SCALE_IN_THRESHOLD * min(nodes - 1, rules.next_size(nodes, -1))


def next_baseline(baseline: Sample | None, last: Sample) -> Sample | None:
    """Return the sample against which the relief is measured, when a scale-out begins with the sample ``last``."""
    if not last.is_refusing or last.load is None:
        return None
    return last if baseline is None or last.nodes >= _TRIAL_GROWTH * baseline.nodes else baseline


def _brings_no_relief(rules: Rules, baseline: Sample, last: Sample) -> bool:
    is_refusing_only = last.is_refusing and last.load is not None and last.disk <= rules.disk_target
    return is_refusing_only and last.nodes >= _TRIAL_GROWTH * baseline.nodes and last.work < _MIN_RELIEF * baseline.work


def decide(
    rules: Rules, history: Sequence[Sample], now: float, goal: int | None = None, baseline: Sample | None = None
) -> Decision:
    """Decide the next step. ``history`` lists the samples, oldest first, and spans at least ``window_seconds``.

    ``goal`` is the size at which a resize in progress ends. ``baseline`` is the result of :func:`next_baseline`.
    """
    last = history[-1]
    if last.is_data_lost:
        return Decision(0, "data lost", "data may be lost, so scaling is suspended; run kvbus check")
    if last.unavailable:
        return Decision(0, "member away", f"{last.unavailable}: scaling is suspended until all members are up")
    if last.change:
        return Decision(0, "change under way", last.change)
    if goal is not None and goal != last.nodes:
        step = 1 if goal > last.nodes else -1
        # A long resize ends early if the load has changed in the meantime.
        is_needed = last.load is not None and _calls_for_step(rules, last.nodes, step, desired_nodes(rules, last))
        if is_needed or last.nodes % rules.stride:
            return Decision(step, "resizing", f"the cluster is being resized to {goal} nodes")
    stable_seconds = now - _changed_at(history)
    if stable_seconds < rules.pause:
        return Decision(0, "pause", f"membership has been stable for {stable_seconds:.0f} s of {rules.pause:.0f} s")
    if last.nodes < rules.min:
        return Decision(1, "below min", f"the cluster has {last.nodes} nodes, fewer than min ({rules.min})")
    if last.nodes > rules.max:
        return Decision(-1, "above max", f"the cluster has {last.nodes} nodes, more than max ({rules.max})")
    if baseline is not None and _brings_no_relief(rules, baseline, last):
        reason = f"{_describe_load(rules, last)}, and serve no more than {baseline.nodes} nodes did"
        return Decision(0, "no relief", f"{reason}; look for a hot key, or a keyspace with placement one")
    return _by_target(rules, history, now)


def is_unneeded(rules: Rules, history: Sequence[Sample], now: float, name: str) -> bool:
    """Return whether the cluster has met its targets for ``in_after`` seconds while it waited for the node ``name``."""

    def suffices(sample: Sample) -> bool:
        is_known = sample.load is not None and not sample.unavailable
        # A resize by several nodes is needed as long as the size at which it began is too small.
        size = rules.next_size(sample.nodes + 1, -1)
        return name in sample.joining and is_known and desired_nodes(rules, sample) <= size <= sample.nodes

    return suffices(history[-1]) and now - _true_since(history, suffices) >= rules.in_after


def _by_target(rules: Rules, history: Sequence[Sample], now: float) -> Decision:
    last = history[-1]
    figures = _describe_load(rules, last)
    if last.load is None and not last.is_refusing:
        return Decision(0, "load unknown", "not all nodes have reported their load")
    if desired_nodes(rules, last) > last.nodes:
        if last.nodes == rules.max:
            return Decision(0, "at max", f"{figures}; the cluster is at its maximum size")
        since = now - _true_since(history, lambda each: each.load is None or desired_nodes(rules, each) > last.nodes)
        if since < rules.out_after:
            return Decision(0, "not for long", f"{figures}, for {since:.0f} s of {rules.out_after:.0f} s")
        return Decision(1, "above target", figures)

    def is_too_large(sample: Sample) -> bool:
        return sample.load is not None and _calls_for_step(rules, last.nodes, -1, desired_nodes(rules, sample))

    if not is_too_large(last):
        return Decision(0, "on target", figures)
    if last.nodes == rules.min:
        return Decision(0, "at min", f"{figures}; the cluster is at its minimum size")
    since = now - _true_since(history, is_too_large)
    if since < rules.in_after:
        return Decision(0, "not for long", f"{figures}, for {since:.0f} s of {rules.in_after:.0f} s")
    return Decision(-1, "below target", figures)


def _describe_load(rules: Rules, sample: Sample) -> str:
    if sample.is_refusing:
        return f"{sample.nodes} nodes refuse {sample.refused:.0%} of the operations"
    count = max(1, ceil(round(desired_nodes(rules, sample), 6)))
    load = sample.load or 0.0
    if sample.disk / rules.disk_target > load / rules.target:
        return f"a disk is {sample.disk:.0%} full with {sample.nodes} nodes; {count} needed for {rules.disk_target:.0%}"
    return f"{sample.nodes} nodes are {load:.0%} busy; {count} needed for {rules.target:.0%}"


def _true_since(history: Sequence[Sample], condition: Callable[[Sample], bool]) -> float:
    """Return the time since which the condition ``condition`` has been true without interruption."""
    begin = history[-1].at
    for sample in reversed(history):
        if not condition(sample):
            break
        begin = sample.at
    return begin


def _changed_at(history: Sequence[Sample]) -> float:
    """Return when the membership last changed. If the samples show no change, return the time of the first sample."""
    return _true_since(history, lambda each: not each.change and each.nodes == history[-1].nodes)
