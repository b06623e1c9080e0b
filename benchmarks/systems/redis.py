"""The Redis baseline: a primary and two replicas on loopback, each with ``appendfsync always``."""

import shutil
import socket
import ssl
from pathlib import Path

from benchmarks.harness.measurement import BenchmarkError, Sample, Scenario, SystemName
from benchmarks.harness.processes import HOST, Children
from benchmarks.systems.go_driver import GoDriver, has_go
from tests.live.polling import poll
from tests.live.ports import free_base_port

_SERVERS = 3
_READY_SECONDS = 20.0
_POLL_SECONDS = 0.05


class Redis:
    """Redis under test. A put is SET followed by WAIT 1, so the primary has logged it and one replica has it."""

    name: SystemName = "redis"

    def __init__(self, children: Children) -> None:
        self._children = children
        self._driver: GoDriver | None = None
        self._pids: list[int] = []

    def missing(self) -> str | None:
        """Report which of Redis and the Go compiler are not installed."""
        requirements = {"redis-server": shutil.which("redis-server"), "go": has_go()}
        absent = [name for name, is_installed in requirements.items() if not is_installed]
        return f"no {', no '.join(absent)}; on Debian: apt-get install redis-server golang-go" if absent else None

    def start(self) -> None:
        """Build the load generator, start the servers and write every key once."""
        port, self._pids = start_servers(self._children, "redis-server")
        self._driver = GoDriver("redis", self._children.folder, [f"{HOST}:{port}"])
        self._driver.fill()

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        assert self._driver is not None
        return self._driver.measure(scenario.op, scenario.outstanding, seconds)

    def process_ids(self) -> list[int]:
        """Return the servers' process ids."""
        return self._pids


def start_servers(children: Children, program: str, pem: Path | None = None) -> tuple[int, list[int]]:
    """Start a primary and its replicas with Redis's or Valkey's ``program``. Return its port and all process ids.

    With ``pem``, which holds a self-signed certificate and its key, the servers accept only TLS connections.
    """
    first, pids = free_base_port(1), list[int]()
    for number in range(_SERVERS):
        name, port = f"{program.removesuffix('-server')}-{number}", first + number
        data = children.folder / f"{name}.data"
        data.mkdir()
        command = [
            program, "--bind", HOST, *_port_options(port, pem), "--dir", str(data), "--save", "",
            "--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0",
        ]  # fmt: skip
        replication = ["--replicaof", f"{HOST} {first}"] if number else []
        process = children.spawn(name, [*command, *replication])
        children.wait_for_port(name, process, port)
        pids.append(process.pid)
    _wait_for_replicas(first, pem)
    return first, pids


def _port_options(port: int, pem: Path | None) -> list[str]:
    if pem is None:
        return ["--port", str(port)]
    return [
        "--port", "0", "--tls-port", str(port), "--tls-replication", "yes",
        "--tls-cert-file", str(pem), "--tls-key-file", str(pem), "--tls-ca-cert-file", str(pem),
    ]  # fmt: skip


def _connect(port: int, pem: Path | None) -> socket.socket:
    connection = socket.create_connection((HOST, port), timeout=5)
    if pem is None:
        return connection
    context = ssl.create_default_context(cafile=pem)
    context.load_cert_chain(pem)
    return context.wrap_socket(connection, server_hostname=HOST)


def _wait_for_replicas(port: int, pem: Path | None) -> None:
    """Wait until the primary reports that all replicas are online."""

    def are_online() -> bool:
        with _connect(port, pem) as output:
            output.sendall(b"INFO replication\r\n")
            return output.recv(65_536).count(b"state=online") == _SERVERS - 1

    if not poll(are_online, seconds=_READY_SECONDS, pause_seconds=_POLL_SECONDS):
        raise BenchmarkError(f"the replicas did not come online within {_READY_SECONDS:.0f} s")
