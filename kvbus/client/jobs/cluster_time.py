"""The cluster time, by which jobs are due. A queue never reads the client's wall clock, which may be wrong."""

from math import ceil
from typing import NamedTuple

from kvbus.client.api.options import RequestParams
from kvbus.client.api.procedures import Caller, Pause, Procedure, cluster_facts
from kvbus.client.facts import ClusterFacts
from kvbus.errors import NoQuorum

_MAX_AGE_SECONDS = 10.0
_RETRY_SECONDS = 0.2


class TimeSample(NamedTuple):
    """A cluster time that a node has read between two times of the client's monotonic clock."""

    time_ms: int
    asked_at: float
    answered_at: float

    def due_ms(self, now: float, delay_ms: int) -> int:
        """Return the end of a delay that starts now.

        The sample is uncertain by one round trip. A delay must not end early, and a job without one must be due at
        once, so the two cases use opposite bounds.
        """
        if delay_ms:
            return self.time_ms + 1 + ceil((now - self.asked_at) * 1000) + delay_ms
        return self.time_ms + int((now - self.answered_at) * 1000)


class RecentHello:
    """The reply to ``hello`` from which the producers of one client take the time and the value limits."""

    def __init__(self) -> None:
        self._latest: tuple[ClusterFacts, TimeSample] | None = None

    def read(self, caller: Caller, params: RequestParams) -> Procedure[tuple[ClusterFacts, TimeSample]]:
        latest, now = self._latest, caller.clock()
        if latest is None or now - latest[1].asked_at > _MAX_AGE_SECONDS or params.keyspace not in latest[0].keyspaces:
            return (yield from self.refresh(caller, params))
        return latest

    def refresh(self, caller: Caller, params: RequestParams) -> Procedure[tuple[ClusterFacts, TimeSample]]:
        latest = self._latest = yield from _ask(caller, params)
        return latest


def _ask(caller: Caller, params: RequestParams) -> Procedure[tuple[ClusterFacts, TimeSample]]:
    """Repeat ``hello`` until it has the time, which a node lacks after its start until it has reached the others."""
    deadline = caller.clock() + params.deadline_ms / 1000
    while True:
        asked_at = caller.clock()
        left_ms = max(1, int((deadline - asked_at) * 1000))
        facts = yield from cluster_facts(caller, params.keyspace, left_ms, max_age_seconds=0)
        if facts.time_ms is not None:
            return facts, TimeSample(facts.time_ms, asked_at, caller.clock())
        if caller.clock() + 2 * _RETRY_SECONDS >= deadline:
            raise NoQuorum(
                "the node does not know the cluster time, because it has not reached a majority whose clocks agree; "
                "nothing was written"
            )
        yield Pause(_RETRY_SECONDS)
