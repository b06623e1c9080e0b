"""The gateway's Prometheus metrics. The label ``protocol`` is ``redis`` or ``http``.

Source: docs/guides/gateway.md, "Metrics".
"""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector

_BUCKETS_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5)
_ERROR_CODES = {
    "redis": ("ERR", "TRYAGAIN", "UNKNOWN", "NOAUTH", "NOPERM", "WRONGPASS"),
    "http": ("no_quorum", "timeout", "unreachable", "overloaded", "read_only", "corrupt", "unauthorized"),
}
"""The errors that indicate an outage or wrong credentials."""


class Metrics:
    """The registry, and the metrics that both protocols share. A label's value never comes from a client."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        self.connections = Gauge("kvbus_gateway_connections", "Open connections.", ["protocol"], registry=registry)
        self.requests = Counter(
            "kvbus_gateway_requests", "Requests by operation.", ["protocol", "operation"], registry=registry
        )
        self.errors = Counter(
            "kvbus_gateway_errors", "Error replies by error code.", ["protocol", "code"], registry=registry
        )
        # Prometheus misses the first increase of a series that it has not seen at zero.
        for protocol, codes in _ERROR_CODES.items():
            self.connections.labels(protocol)
            for code in codes:
                self.errors.labels(protocol, code)
        self.http_seconds = Histogram(
            "kvbus_gateway_http_seconds",
            "Time until an HTTP response begins.",
            ["operation"],
            buckets=_BUCKETS_SECONDS,
            registry=registry,
        )
