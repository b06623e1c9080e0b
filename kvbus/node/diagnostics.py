"""The handlers of ``admin.slowlog`` and ``admin.hotkeys``, which find slow requests and hot keys."""

from kvbus.core.diagnostics.hot_keys import MAX_SAMPLE_SECONDS, REPORTED_RANKS, TrafficSample
from kvbus.core.metrics import Metrics
from kvbus.core.request import NodeRequest
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.errors import BadRequest
from kvbus.wire import request_fields

_MAX_SAMPLES = 4


class Diagnostics:
    """Serves the slow log and the samples of the traffic."""

    def __init__(self, metrics: Metrics, topology: Topology) -> None:
        self._metrics, self._topology = metrics, topology
        # The samples that have not been collected, from the oldest to the newest.
        self._samples: dict[int, TrafficSample] = {}

    def slow_log(self, request: NodeRequest, tick: Tick, out: Effects) -> dict[str, object]:
        """Return the entries of the slow log, starting with the newest."""
        entries = [
            {
                "at_ms": tick.wall_ms - round((tick.now - entry.replied_at) * 1000),
                "op": entry.op,
                "ks": entry.keyspace,
                "key": entry.first_key,
                "keys": entry.key_count,
                "client": entry.origin.identity()._asdict(),
                "outcome": entry.outcome,
                "queue_us": round(entry.queue_seconds * 1e6),
                "quorum_us": round(entry.quorum_seconds * 1e6),
                "waited_for": self._topology.names(entry.late_replicas),
            }
            for entry in self._metrics.slow_log.entries()
        ]
        return {"entries": entries, "now_ms": tick.wall_ms}

    def hot_keys(self, request: NodeRequest, tick: Tick, out: Effects) -> dict[str, object]:
        """Start a sample if the request has ``ms``. Otherwise, end the sample and return its result."""
        number = request_fields.uint(request.fields, "sample", 0, request_fields.MAX_ID - 1)
        duration_ms = request_fields.uint(request.fields, "ms", 1, MAX_SAMPLE_SECONDS * 1000)
        if number is None:
            raise BadRequest("admin.hotkeys needs sample; send a random integer that identifies the sample")
        sample = self._samples.pop(number, None)
        if duration_ms is not None:
            if len(self._samples) == _MAX_SAMPLES:
                del self._samples[next(iter(self._samples))]
            self._samples[number] = TrafficSample(tick.now + duration_ms / 1000)
        self._metrics.samples = list(self._samples.values())
        if duration_ms is not None:
            return {}
        if sample is None:
            raise BadRequest(
                f"the sample is lost, because the node has restarted or has begun {_MAX_SAMPLES} newer ones; try again"
            )
        return _result(sample)


def _result(sample: TrafficSample) -> dict[str, object]:
    return {
        "operations": sample.operations,
        "bytes": sample.size_bytes,
        "keys": [
            {"ks": name[0], "key": name[1], "operations": sample.key_operations[name], "bytes": sample.key_bytes[name]}
            for name in sample.top_keys(REPORTED_RANKS)
        ],
        "clients": [
            {"client": client._asdict(), "operations": operations}
            for client, operations in sample.client_operations.most_common(REPORTED_RANKS)
        ],
    }
