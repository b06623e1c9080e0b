"""The search for the sustainable rate S of the endurance benchmark.

A cluster accepts far more sessions for a minute than it can collect, so separate trials would take minutes each. The
search instead raises the rate of one continuous load until the cluster is strained, and then lowers it to the rate at
which expired sessions are collected. S counts the sessions per second that were both stored and collected.

The search overloads the cluster on purpose. Its p99 latency can exceed the deadline, because it includes the wait for a
lock and calls that send several requests.
"""

from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection

from prometheus_client.parser import text_string_to_metric_families

from benchmarks.endurance_samples import Sample

SEARCH_SECONDS = 300.0
SEARCH_TTL_MS = 15_000
"""A short TTL lets the cost of collection follow the rate within a minute."""
START_RATE = 1000
_RECENT_SAMPLES, _AVERAGED_SAMPLES = 18, 36
"""The samples that steer the rate and those that determine S. Both must span a whole collection, which is a burst."""
_MAX_P99_MS = 250.0
_MAX_LAG_SECONDS = 50.0
"""About twice the lag that the two rounds of an AP collection cause on an idle machine."""
_FAST_RISE, _RISE, _FALL = 1.1, 1.02, 0.95


def collected_keys(http: str) -> float:
    """Return the number of AP keys that the node at ``http`` (host:port) has collected."""
    with closing(HTTPConnection(http, timeout=30)) as connection:
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    return next(family.samples[0].value for family in families if family.name == "kvbus_collected_keys")


def next_rate(rate: float, samples: Sequence[Sample], collected: Sequence[float]) -> float:
    """Return the rate after the last sample. ``collected`` has the result of :func:`collected_keys` for each sample.

    The rate rises quickly until three samples have shown strain. Strain outlasts its cause by minutes, so the rate does
    not fall far below that of the collection.
    """
    if not _is_strained(samples[-1]):
        return rate * (_FAST_RISE if sum(map(_is_strained, samples)) < 3 else _RISE)
    if samples[-1]["failed"] or len(samples) <= _RECENT_SAMPLES:
        return rate * _FALL
    first = -1 - _RECENT_SAMPLES
    return _FALL * max(rate, (collected[-1] - collected[first]) / (samples[-1]["seconds"] - samples[first]["seconds"]))


def sustainable_rate(samples: Sequence[Sample], collected: Sequence[float]) -> int:
    """Return the AP sessions per second at the end of a search, without those that only lengthened the backlog."""
    first, *rest = samples[-1 - _AVERAGED_SAMPLES :]
    sessions = min(sum(each["sessions"]["ap"] for each in rest), collected[-1] - collected[-1 - len(rest)])
    return round(sessions / (rest[-1]["seconds"] - first["seconds"]))


def _is_strained(sample: Sample) -> bool:
    is_slow = not sample["p99_ms"] or max(sample["p99_ms"].values()) > _MAX_P99_MS
    return is_slow or sample["failed"] > 0 or max(sample["lag_seconds"].values(), default=0.0) > _MAX_LAG_SECONDS
