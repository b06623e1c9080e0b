"""The kvbus cluster under test: three nodes on loopback, started by ``kvbus cluster up`` with its defaults."""

from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.measurement import (
    GRACE_SECONDS,
    KEYS,
    OPEN_LOOP_KEYS,
    Sample,
    Scenario,
    SystemName,
    Way,
    parse_open_loop,
)
from benchmarks.harness.processes import HOST, Children, LoadProcess, module, run
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.local.config_files import KEYS as KEYS_FOLDER
from kvbus.security.key_files import FIRST_CLIENT
from tests.live.local_cluster import LocalCluster
from tests.live.ports import free_base_port

_NODES = 3
_FILL_SECONDS = 120.0
_COMMAND_SECONDS = 60.0
# The module of ``benchmarks.loads`` for each way of sending requests.
_LOADS: dict[Way, str] = {
    "packed": "client",
    "bare DEALERs": "dealer",
    "gateway": "gateway",
    "no pipelining": "gateway",
    "small clients": "small_clients",
    "blocking": "blocking",
}


class Kvbus:
    """A cluster and its load generators."""

    name: SystemName = "kvbus"
    _folder_name = "kvbus"
    mode = "ap"
    _keyspace_settings = ""
    _is_secured = False

    def __init__(self, children: Children) -> None:
        self._children = children
        self._folder = children.folder / self._folder_name
        self._cluster = LocalCluster(self._folder, self._run_kvbus)
        self._loads: dict[str, LoadProcess] = {}
        self._pids: list[int] = []
        self._gateway_keyspace = DEFAULT_KEYSPACE if self.mode == "cp" else None

    def missing(self) -> str | None:
        """Return None, because kvbus is always available."""
        return None

    def start(self) -> None:
        """Start three nodes. Each load generator writes its own keys at its first use."""
        self.start_nodes()

    def start_for_open_loop(self) -> None:
        """Start three nodes and write the keys of the open-loop load."""
        self.start_nodes()
        self._loads["dealer"] = self._start_load("dealer", OPEN_LOOP_KEYS)

    def measure_open_loop(self, seconds: float) -> tuple[Sample, Sample]:
        """Return the samples of the gets and of the puts. The requests go to all nodes through plain sockets."""
        return parse_open_loop(self._loads["dealer"].call({"op": "mixed", "seconds": seconds}, seconds + GRACE_SECONDS))

    def folder_to_stall(self) -> Path:
        """Return the first node's data directory. In a CP cluster, every node leads some of the Raft groups."""
        return self._cluster.data("n1")

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        name = _LOADS[scenario.way]
        if name not in self._loads:
            self._loads[name] = self._start_gateway_load() if name == "gateway" else self._start_load(name, KEYS)
        request = {
            "op": scenario.op,
            "outstanding": scenario.outstanding,
            "way": scenario.way,
            "seconds": seconds,
        }
        return Sample.from_map(self._loads[name].call(request, seconds + GRACE_SECONDS))

    def process_ids(self) -> list[int]:
        """Return the nodes' process ids."""
        return self._pids

    @property
    def addresses(self) -> str:
        """The nodes' client addresses, separated by commas."""
        return ",".join(self._cluster.addresses)

    def start_nodes(self) -> None:
        self._children.cleanup.callback(self._cluster.down)
        self._cluster.up(_NODES, self._keyspace_settings, mode=self.mode, secure=self._is_secured)
        self._pids = self._cluster.pids

    def _run_kvbus(self, arguments: Sequence[str]) -> str:
        return run(module("kvbus", *arguments), _COMMAND_SECONDS)

    def _start_load(self, name: str, keys: int) -> LoadProcess:
        credentials = [str(self._folder / KEYS_FOLDER / f"{FIRST_CLIENT}.key")] if self._is_secured else []
        command = module(f"benchmarks.loads.{name}", self.addresses, *credentials)
        load = LoadProcess(self._children, f"{self._folder.name}-{name}", command)
        load.call({"op": "fill", "keys": keys}, _FILL_SECONDS)
        return load

    def start_gateway(self) -> int:
        """Start a gateway, and return its Redis port."""
        name, port = f"{self._folder.name}-gateway", free_base_port(1)
        place = ("--dir", str(self._folder))
        if self._gateway_keyspace is None:
            # The gateway refuses a keyspace that keeps siblings.
            self._gateway_keyspace = "newest"
            self._run_kvbus(["keyspace", "add", self._gateway_keyspace, "--conflicts", "newest", *place])
        command = module("kvbus", "gateway", "--redis", f"{HOST}:{port}", "--db", f"0={self._gateway_keyspace}", *place)
        self._children.wait_for_port(name, self._children.spawn(name, command), port)
        return port

    def _start_gateway_load(self) -> LoadProcess:
        """Start a gateway and its load generator, and write the generator's keys."""
        command = module("benchmarks.loads.gateway", str(self.start_gateway()))
        load = LoadProcess(self._children, f"{self._folder.name}-gateway_load", command)
        load.call({"op": "fill"}, _FILL_SECONDS)
        return load


class KvbusCp(Kvbus):
    """A separate cluster with a CP keyspace, so that idle Raft groups do not slow down the AP cluster."""

    name: SystemName = "kvbus CP"
    mode = "cp"
    _folder_name = "kvbus-cp"


class KvbusRedis(Kvbus):
    """A separate cluster whose keyspace has the settings that ``kvbus gateway --create`` chooses."""

    name: SystemName = "kvbus --create"
    mode = "cp"
    _keyspace_settings = '[keyspaces.default]\nmode = "cp"\nplacement = "one"\ntyped = true\nvalue_bytes = 1048576\n'
    _folder_name = "kvbus-redis"


class KvbusSecured(Kvbus):
    """A separate AP cluster that encrypts all traffic. Only the blocking client has credentials for it."""

    name: SystemName = "kvbus secured"
    _is_secured = True
    _folder_name = "kvbus-secured"


class KvbusTags(Kvbus):
    """A separate cluster with a CP keyspace that has the placement ``tags``, for transactions and ordered scans."""

    name: SystemName = "kvbus tags"
    mode = "cp"
    _keyspace_settings = '[keyspaces.default]\nmode = "cp"\nplacement = "tags"\n'
    _folder_name = "kvbus-tags"

    def start(self) -> None:
        """Start three nodes and write every key once."""
        self.start_nodes()
        self._loads[_LOADS["packed"]] = self._start_load("tags", KEYS)
