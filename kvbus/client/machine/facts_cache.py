"""The client's cache of the cluster's facts, and the ``hello`` requests that renew it.

Many calls can find the cache outdated at the same moment. They wait for one request, and share its outcome.
"""

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import NamedTuple, cast

from kvbus.client.api.operation import Operation, OwnRequest
from kvbus.client.api.options import RequestParams
from kvbus.client.api.requests import PROTOCOL_VERSION
from kvbus.client.facts import ClusterFacts
from kvbus.client.replies import Outcome
from kvbus.core.keyspace import DEFAULT_KEYSPACE

_DEADLINE_TOLERANCE = 1 / 100
"""A call shares a request only if their deadlines differ by at most this fraction of the call's timeout."""


class _Fetch(NamedTuple):
    """A request in flight, and the operations that wait for its outcome."""

    sent_at: float
    deadline: float
    waiting: list[Operation]


class FactsCache:
    """Answers the operations of the kind ``facts``, whose option ``max_age_seconds`` bounds the age of the result.

    The age of a reply counts from the time of its request. The replies of handshakes are not cached, because they also
    come from nodes that the client avoids, which may be isolated and outdated.

    Args:
        on_learned: Receives each reply that replaces the cached one, and the time of its request.
    """

    def __init__(self, on_learned: Callable[[ClusterFacts, float], None]) -> None:
        self._on_learned = on_learned
        self._facts: ClusterFacts | None = None
        self._fetched_at = -inf
        self._newest: _Fetch | None = None

    def ask(self, operation: Operation, now: float) -> list[Operation]:
        """Complete an operation from the cache, or let it wait for a request. Return that request if it is new."""
        oldest = now - cast("float", dict(operation.params.options)["max_age_seconds"])
        if self._facts is not None and self._fetched_at >= oldest:
            operation.settle(self._facts)
            return []
        fetch, tolerance = self._newest, operation.params.deadline_ms / 1000 * _DEADLINE_TOLERANCE
        if fetch is not None and fetch.sent_at >= oldest and abs(fetch.deadline - operation.deadline) <= tolerance:
            fetch.waiting.append(operation)
            return []
        return [self.renew(now, operation.params.deadline_ms, operation)]

    def renew(self, now: float, deadline_ms: int, *waiting: Operation) -> Operation:
        """Return a request whose reply renews the cache."""
        self._newest = _Fetch(now, now + deadline_ms / 1000, [*waiting])
        params = RequestParams(DEFAULT_KEYSPACE, deadline_ms, (("v", PROTOCOL_VERSION),))
        return OwnRequest("hello", params, now, partial(self._on_outcome, self._newest))

    def _on_outcome(self, fetch: _Fetch, outcome: Outcome) -> None:
        if fetch is self._newest:
            self._newest = None
        if isinstance(outcome, Mapping):
            outcome = ClusterFacts(outcome)
            if fetch.sent_at >= self._fetched_at:
                self._facts, self._fetched_at = outcome, fetch.sent_at
                self._on_learned(outcome, fetch.sent_at)
        for operation in fetch.waiting:
            operation.settle(outcome)
