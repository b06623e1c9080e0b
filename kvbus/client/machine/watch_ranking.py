"""The order in which a watch avoids the nodes that could delay its changes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvbus.client.machine.node_health import MissedWrites
from kvbus.client.machine.node_selection import Reason

_PRESENT_FAULTS = Reason.SUSPECTED | Reason.ISOLATED | Reason.HUNG | Reason.STOPPING
_PAST_FAULTS = Reason.BLAMED | Reason.PROBATION


class FeedFailure(NamedTuple):
    """A node's latest failure of a watch. It counts against the node until the time ``until``."""

    until: float = 0.0
    lacked_leader: bool = False


class _Rank(NamedTuple):
    """The reasons against a node, with the gravest first. A lower rank is better.

    An election is no fault of a node, so the lack of a leader weighs less than other failures. The times make a watch
    alternate between nodes that keep failing.
    """

    failed_until: float
    present_faults: Reason
    misses_ordinary_writes: bool
    lacked_leader_until: float
    misses_forwarded_writes: bool
    past_faults: Reason


def nodes_to_avoid(
    faults: Mapping[str, Reason], missed: Mapping[str, MissedWrites], failures: Mapping[str, FeedFailure]
) -> list[str]:
    """Return the nodes that have failed a watch or are less healthy than another node, with the worst last.

    All arguments are keyed by name, and ``faults`` has an entry for each connected node.
    """

    def rank(name: str, failure: FeedFailure) -> _Rank:
        reasons = faults.get(name, Reason.NONE)
        return _Rank(
            failed_until=0.0 if failure.lacked_leader else failure.until,
            present_faults=reasons & _PRESENT_FAULTS,
            misses_ordinary_writes=missed.get(name) is MissedWrites.ORDINARY,
            lacked_leader_until=failure.until if failure.lacked_leader else 0.0,
            misses_forwarded_writes=missed.get(name) is MissedWrites.FORWARDED,
            past_faults=reasons & _PAST_FAULTS,
        )

    health = {name: rank(name, FeedFailure()) for name in faults}
    best = min(health.values(), default=None)
    ranks = {name: each for name, each in health.items() if each != best}
    ranks |= {name: rank(name, failure) for name, failure in failures.items()}
    return sorted(ranks, key=ranks.__getitem__)
