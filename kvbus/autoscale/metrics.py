"""The autoscaler's Prometheus metrics: its observations, and its decisions by cause."""

from socket import has_dualstack_ipv6

from prometheus_client import CollectorRegistry, Counter, Gauge, start_http_server

from kvbus.autoscale.policy import Decision, Rules, Sample
from kvbus.core.addresses import split_address
from kvbus.errors import ConfigError

_STEPS = {1: "out", 0: "none", -1: "in"}
_CAUSES = {"out": ("above target", "below min", "resizing"), "in": ("below target", "above max", "resizing")}


class AutoscaleMetrics:
    """The autoscaler's gauges and decision counter, in a dedicated registry."""

    def __init__(self, rules: Rules) -> None:
        self.registry = CollectorRegistry()
        self._rules = rules
        self._nodes = self._gauge("nodes", "Members that hold data and are not leaving.")
        self._load = self._gauge("load", "Mean utilisation of the nodes' event loops, from 0 to 1.")
        self._disk = self._gauge("disk", "Highest disk utilisation of any node, from 0 to 1.")
        self._target = self._gauge("target", "Target load, from 0 to 1.")
        self._decisions = Counter(
            "kvbus_autoscale_decisions",
            "Scaling decisions, by step (out, in or none) and cause.",
            ["cluster", "step", "cause"],
            registry=self.registry,
        )

    def record(self, cluster: str, decision: Decision, sample: Sample | None) -> None:
        """Record a decision and the sample on which it was based."""
        # Prometheus misses the first increase of a series that it has not seen at zero.
        for step, causes in _CAUSES.items():
            for cause in causes:
                self._decisions.labels(cluster, step, cause)
        self._decisions.labels(cluster, _STEPS[decision.step], decision.cause).inc()
        self._target.labels(cluster).set(self._rules.target)
        if sample is not None:
            self._nodes.labels(cluster).set(sample.nodes)
            self._disk.labels(cluster).set(sample.disk)
            if sample.load is not None:
                self._load.labels(cluster).set(sample.load)

    def serve(self, address: str) -> None:
        """Serve the metrics over HTTP at ``HOST:PORT``. As for a node, the host ``*`` means all addresses.

        Raises:
            ConfigError: The address cannot be bound.
        """
        host, port = split_address(address)
        if host == "*":
            host = "::" if has_dualstack_ipv6() else "0.0.0.0"
        try:
            start_http_server(int(port), host, self.registry)
        except OSError as error:
            raise ConfigError(f"--http {address} cannot be used: {error}; choose another one") from error

    def _gauge(self, name: str, text: str) -> Gauge:
        return Gauge(f"kvbus_autoscale_{name}", text, ["cluster"], registry=self.registry)
