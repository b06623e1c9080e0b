"""The etcd baseline: three members on loopback, with their data and logs in the run's directory."""

import re
import shutil
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from subprocess import Popen

from benchmarks.harness.measurement import BATCH_KEYS, KEYS, OPEN_LOOP_KEYS, VALUE_BYTES, Sample, Scenario, SystemName
from benchmarks.harness.processes import HOST, Children, run
from benchmarks.systems.go_driver import GoDriver, has_go, has_package
from tests.live.ports import free_base_port

_MEMBERS = 3
_QUOTA_BYTES = 8 << 30
"""etcd's largest recommended quota. The default of 2 GiB is too small for the history of large values."""
_AUTO_COMPACTION = ("--auto-compaction-mode", "periodic", "--auto-compaction-retention", "20s")
_GO_CLIENT = "go.etcd.io/etcd/clientv3"


def installed_version() -> str | None:
    """Return the version of the etcd on the path, or None if there is none."""
    if shutil.which("etcd") is None:
        return None
    return run(["etcd", "--version"], 30).partition("\n")[0].removeprefix("etcd Version: ")


def version_warning(version: str | None) -> str | None:
    """Return a warning if a comparison with this version of etcd would favour kvbus."""
    if version is None or [int(part) for part in re.findall(r"\d+", version)] >= [3, 5]:
        return None
    return (
        f"The reads and transactions of etcd {version} are not comparable, because versions before 3.5 copy their "
        "read buffer for every read. Put etcd 3.5 or newer first on the path."
    )


class Etcd:
    """An etcd cluster with default settings, and its load generator in Go.

    With ``compacts``, etcd discards its history automatically, as it must under a lasting load.
    """

    name: SystemName = "etcd"

    def __init__(self, children: Children, *, compacts: bool = False) -> None:
        self._children = children
        self._flags = _AUTO_COMPACTION if compacts else ()
        self._driver: GoDriver | None = None
        self._pids: list[int] = []
        self._clients: list[str] = []

    def missing(self) -> str | None:
        """Report which of etcd, the Go compiler and etcd's Go client are not installed."""
        requirements = {
            "etcd": shutil.which("etcd"),
            "go": has_go(),
            f"Go package {_GO_CLIENT}": has_package(_GO_CLIENT),
        }
        absent = [name for name, is_installed in requirements.items() if not is_installed]
        if not absent:
            return None
        return f"no {', no '.join(absent)}; on Debian: apt-get install etcd-server golang-go golang-etcd-server-dev"

    def start(self, keys: int = KEYS, value_bytes: int = VALUE_BYTES, batch_keys: int = BATCH_KEYS) -> None:
        """Build the load generator, start three members and write ``keys`` keys once."""
        first = free_base_port(1)
        clients = self._clients = [f"{HOST}:{first + 2 * number}" for number in range(_MEMBERS)]
        peers = [f"http://{HOST}:{first + 2 * number + 1}" for number in range(_MEMBERS)]
        self._driver = GoDriver("etcd", self._children.folder, clients, keys, value_bytes, batch_keys)
        together = ",".join(f"etcd-{number}={peer}" for number, peer in enumerate(peers))
        members: dict[str, Popen[bytes]] = {}
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            name = f"etcd-{number}"
            command = [
                "etcd", "--name", name, "--data-dir", str(self._children.folder / f"{name}.data"),
                "--listen-client-urls", f"http://{client}", "--advertise-client-urls", f"http://{client}",
                "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                "--initial-cluster", together, "--initial-cluster-state", "new", "--logger", "zap",
                "--quota-backend-bytes", str(_QUOTA_BYTES), *self._flags,
            ]  # fmt: skip
            members[name] = self._children.spawn(name, command)
        for number, (name, process) in enumerate(members.items()):
            self._children.wait_for_port(name, process, first + 2 * number)
        self._pids = [process.pid for process in members.values()]
        self._driver.fill()

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        """Measure one scenario. The gets are linearizable."""
        assert self._driver is not None
        return self._driver.measure(scenario.op, scenario.outstanding, seconds)

    def start_for_open_loop(self) -> None:
        """Start three members and write the keys of the open-loop load."""
        self.start(OPEN_LOOP_KEYS)

    def measure_open_loop(self, seconds: float) -> tuple[Sample, Sample]:
        """Return the samples of the gets and of the puts. The requests go to all members."""
        assert self._driver is not None
        return self._driver.measure_open_loop(_MEMBERS, seconds)

    def measure_puts_at(self, rate: float, seconds: float) -> Sample:
        """Send ``rate`` puts per second to all members, without waiting for replies."""
        assert self._driver is not None
        return self._driver.measure_puts_at(rate, _MEMBERS, seconds)

    def folder_to_stall(self) -> Path:
        """Return the data directory of a follower, because a stalled leader would delay every request."""
        with closing(HTTPConnection(self._clients[0], timeout=10)) as connection:
            connection.request("GET", "/metrics")
            is_leader = b"\netcd_server_is_leader 1" in connection.getresponse().read()
        return self._children.folder / f"etcd-{1 if is_leader else 0}.data"

    @property
    def addresses(self) -> str:
        """The members' client addresses, separated by commas."""
        return ",".join(self._clients)

    def process_ids(self) -> list[int]:
        """Return the members' process ids."""
        return self._pids
