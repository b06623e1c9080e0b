"""Probation: nodes and clients avoid a member for a while after it has failed without notice.

A probe shows only that a member works now. Without a memory of its failures, every caller would return to a member
with a flapping link as soon as it reconnects. Source: PEER_PROTOCOL.md, "Probation".
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf

from kvbus.core.health.signals import PROBATION_SECONDS, RECOVERED_SECONDS

_MAX_FAILURES, _MAX_FACTOR = 4, 6
"""Each further failure doubles the probation, up to four minutes."""
_FORGET_SECONDS = 300.0
"""One failure is forgotten for each such period that a member works after its probation."""
_REPEATED_FAILURES = 3


@dataclass(slots=True)
class Probation:
    """One member's recent failures.

    Attributes:
        failures: The number of outages that have not been forgotten.
        until: The end of the probation. It is inf during an outage, because only the time of working counts.
        failed_at: The start of the latest outage, or the time of a later sign of the fault.
    """

    failures: int = 0
    until: float = -inf
    failed_at: float = -inf

    def record_failure(self, now: float) -> None:
        """Record that an outage has begun or continues."""
        if self.until < inf:
            forgotten = int(max(0.0, now - self.until) / _FORGET_SECONDS) if self.failures else 0
            self.failures, self.until = min(max(self.failures - forgotten, 0) + 1, _MAX_FAILURES), inf
            self.failed_at = now

    def record_recovery(self, now: float) -> None:
        """Record that the member works."""
        if self.until == inf:
            self.until = now + PROBATION_SECONDS * min(2 ** (self.failures - 1), _MAX_FACTOR)

    def record_delay(self, now: float) -> None:
        """Record a late response. It is no failure, but it prolongs a probation, because the fault may continue."""
        if now < self.until:
            self.until, self.failed_at = max(self.until, now + PROBATION_SECONDS), now

    def has_recovered(self, now: float) -> bool:
        """Return whether the member has had a single outage, and has worked for ``RECOVERED_SECONDS`` since."""
        return self.failures == 1 and now >= self.until - PROBATION_SECONDS + RECOVERED_SECONDS

    def is_repeated(self, now: float) -> bool:
        """Return whether the member is on probation after so many outages that an operator should know."""
        return now < self.until and self.failures >= _REPEATED_FAILURES


def capped[Node, Severity: (float, tuple[float, ...])](
    suspects: Mapping[Node, Severity], node_count: int
) -> list[Node]:
    """Return the suspects to avoid, which are those with the highest values.

    Past faults count against at most half of the nodes, because the others could not carry the load. Source: Envoy's
    ``max_ejection_percent``.
    """
    return sorted(suspects, key=suspects.__getitem__, reverse=True)[: node_count // 2]


def culprits(complaints: Mapping[str, Collection[str]]) -> list[str]:
    """Return the members that are to blame for bad links, given the peers of which each member complains.

    A member with a bad network complains of all its peers. Each link is therefore blamed on the end that has more bad
    links, or else on the end that has drawn more complaints. If both ends are equal, neither is blamed.
    A single bad link identifies neither end, and a member is never blamed on its own complaints alone.
    """
    links = dict.fromkeys((min(one, other), max(one, other)) for one, others in complaints.items() for other in others)
    link_counts = Counter(end for link in links for end in link)
    complaint_counts = Counter(other for others in complaints.values() for other in others)
    guilt = {name: (count, complaint_counts[name]) for name, count in link_counts.items()}
    worse = {max(link, key=guilt.__getitem__) for link in links if guilt[link[0]] != guilt[link[1]]}
    min_links = min(2, len(complaints) - 1)
    return [name for name in sorted(worse) if complaint_counts[name] and link_counts[name] >= min_links]
