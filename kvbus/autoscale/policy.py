"""Whether a cluster should have a node more or less: a pure function of what was seen of it of late, and the time.

This is target tracking, as AWS and Kubernetes have it. What all nodes do together, divided by what one is to do, is how
many are wanted. A step out needs more than there are all the time for ``out_after`` seconds, a step in fewer for
``in_after``: so a short peak changes nothing, nor does a short calm.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil

CALM = 0.8
"""A node leaves only where the others then have at most this share of their target; else it would soon be back."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Rules:
    """What the user wants: shares from 0 to 1, and seconds."""

    min: int
    max: int
    target: float = 0.6
    disk_target: float = 0.7
    out_after: float = 120.0
    in_after: float = 900.0
    pause: float = 300.0

    @property
    def memory(self) -> float:
        """For how many seconds a sample matters."""
        return max(self.out_after, self.in_after, self.pause)


@dataclass(frozen=True, kw_only=True, slots=True)
class Sample:
    """What the cluster was at one moment."""

    at: float
    """Seconds by a clock that does not jump."""
    nodes: int
    """Members that hold data and are not leaving."""
    load: float | None
    """Which share of the time since the last sample the nodes' event loops worked; None if that is not known."""
    disk: float = 0.0
    """Which share of the room that it could have the fullest node's data take."""
    away: str = ""
    """Who is suspect or down."""
    change: str = ""
    """What is under way: a node that joins or leaves, data that move."""


@dataclass(frozen=True, slots=True)
class Decision:
    """``step`` is 1 for another node, -1 for one less, and 0 for none."""

    step: int
    cause: str
    """Why, in a word or two that are always the same."""
    reason: str
    """Why, with names and figures."""


def wanted(rules: Rules, sample: Sample) -> float:
    """Return how many nodes would have exactly their target to do, or to store; 0 where the load is not known."""
    return sample.nodes * max((sample.load or 0.0) / rules.target, sample.disk / rules.disk_target)


def decide(rules: Rules, history: Sequence[Sample], now: float) -> Decision:
    """Return the next step; ``history`` has the samples of the last ``rules.memory`` seconds and more, oldest first."""
    last = history[-1]
    if last.away:
        return Decision(0, "member away", f"{last.away}: nothing changes until all members are up")
    if last.change:
        return Decision(0, "change under way", last.change)
    quiet = now - _changed_at(history)
    if quiet < rules.pause:
        return Decision(0, "pause", f"the members have been the same for {quiet:.0f} s of {rules.pause:.0f}")
    if last.nodes < rules.min:
        return Decision(1, "below min", f"{last.nodes} nodes are fewer than min, {rules.min}")
    if last.nodes > rules.max:
        return Decision(-1, "above max", f"{last.nodes} nodes are more than max, {rules.max}")
    return _by_target(rules, history, now)


def _by_target(rules: Rules, history: Sequence[Sample], now: float) -> Decision:
    last = history[-1]
    figures = _figures(rules, last)
    if last.load is None:
        return Decision(0, "load unknown", "not all nodes have said how busy they are")
    if wanted(rules, last) > last.nodes:
        if last.nodes == rules.max:
            return Decision(0, "at max", f"{figures}; there are max nodes")
        since = now - _begin(history, lambda each: each.load is None or wanted(rules, each) > last.nodes)
        if since < rules.out_after:
            return Decision(0, "not for long", f"{figures}, for {since:.0f} s of {rules.out_after:.0f}")
        return Decision(1, "above target", figures)
    room = CALM * (last.nodes - 1)
    if wanted(rules, last) > room:
        return Decision(0, "on target", figures)
    if last.nodes == rules.min:
        return Decision(0, "at min", f"{figures}; there are min nodes")
    since = now - _begin(history, lambda each: each.load is not None and wanted(rules, each) <= room)
    if since < rules.in_after:
        return Decision(0, "not for long", f"{figures}, for {since:.0f} s of {rules.in_after:.0f}")
    return Decision(-1, "below target", figures)


def _figures(rules: Rules, sample: Sample) -> str:
    count = max(1, ceil(round(wanted(rules, sample), 6)))
    load = sample.load or 0.0
    if sample.disk / rules.disk_target > load / rules.target:
        return f"a disk of {sample.nodes} nodes is {sample.disk:.0%} full; {count} would do for {rules.disk_target:.0%}"
    return f"{sample.nodes} nodes are {load:.0%} busy; {count} would do for {rules.target:.0%}"


def _begin(history: Sequence[Sample], holds: Callable[[Sample], bool]) -> float:
    """Return since when something has held without a break."""
    begin = history[-1].at
    for sample in reversed(history):
        if not holds(sample):
            break
        begin = sample.at
    return begin


def _changed_at(history: Sequence[Sample]) -> float:
    """Return when the members changed last; what was before the first sample may have been a change."""
    return _begin(history, lambda each: not each.change and each.nodes == history[-1].nodes)
