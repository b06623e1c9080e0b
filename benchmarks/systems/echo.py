"""The raw ROUTER echo baseline, which measures the cost of ZeroMQ and Python without a store."""

from __future__ import annotations

from benchmarks.harness.measurement import GRACE_SECONDS, Sample, Scenario, SystemName
from benchmarks.harness.processes import Children, LoadProcess, free_ports, module


class Echo:
    """One server process and one load generator."""

    name: SystemName = "echo"

    def __init__(self, children: Children) -> None:
        self._children = children
        self._load: LoadProcess | None = None
        self._pids: list[int] = []

    def missing(self) -> str | None:
        """Return None, because the echo has no optional dependencies."""
        return None

    def start(self) -> None:
        """Start the server and its load generator."""
        port = free_ports(1)
        server = self._children.spawn("echo", module("benchmarks.systems.echo_server", str(port)))
        self._children.wait_for_port("echo", server, port)
        self._pids = [server.pid]
        self._load = LoadProcess(self._children, "echo-load", module("benchmarks.loads.echo", str(port)))

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        assert self._load is not None
        request = {"outstanding": scenario.outstanding, "seconds": seconds}
        return Sample.from_map(self._load.call(request, seconds + GRACE_SECONDS))

    def process_ids(self) -> list[int]:
        """Return the server's process id."""
        return self._pids
