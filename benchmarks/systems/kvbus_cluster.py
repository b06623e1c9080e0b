"""The kvbus cluster under test: three nodes on loopback, started by ``kvbus cluster up`` with its defaults."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import cast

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
from benchmarks.harness.processes import HOST, Children, LoadProcess, environment, module, run
from kvbus.local.config_files import KEYS as KEYS_FOLDER
from kvbus.security.key_files import FIRST_CLIENT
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
    """A cluster and its load generators. ``folder_name`` names its directory."""

    name: SystemName = "kvbus"
    mode = "ap"
    _keyspace_settings = ""
    _is_secured = False

    def __init__(self, children: Children, folder_name: str = "kvbus") -> None:
        self._children = children
        self._folder = children.folder / folder_name
        self._loads: dict[str, LoadProcess] = {}
        self._pids: list[int] = []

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
        return Path(str(self._nodes()[0]["data_dir"]))

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        name = _LOADS[scenario.way]
        if name not in self._loads:
            self._loads[name] = self._start_gateway() if name == "gateway" else self._start_load(name, KEYS)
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
        return ",".join(str(node["client"]) for node in self._nodes())

    def start_nodes(self, probe: Path | None = None) -> None:
        """Start three nodes. ``probe`` is a directory with a ``sitecustomize`` module for them."""
        base = free_base_port(_NODES)
        self._children.cleanup.callback(self._down)
        settings = self._folder.with_suffix(".toml")
        settings.write_text(self._keyspace_settings, encoding="utf-8")
        up = ("up", "--mode", self.mode, "--dir", str(self._folder), "--nodes", str(_NODES), "--base-port", str(base))
        command = module("kvbus", "cluster", *up, "--config", str(settings), *["--secure"] * self._is_secured)
        if probe is not None:
            path = os.pathsep.join([str(probe), environment()["PYTHONPATH"]])
            command = ["env", f"PYTHONPATH={path}", f"BENCHMARK_PROBE={self._children.folder}", *command]
        run(command, _COMMAND_SECONDS)
        self._pids = [pid for node in self._nodes() if isinstance(pid := node["pid"], int)]

    def _start_load(self, name: str, keys: int) -> LoadProcess:
        credentials = [str(self._folder / KEYS_FOLDER / f"{FIRST_CLIENT}.key")] if self._is_secured else []
        command = module(f"benchmarks.loads.{name}", self.addresses, *credentials)
        load = LoadProcess(self._children, f"{self._folder.name}-{name}", command)
        load.call({"op": "fill", "keys": keys}, _FILL_SECONDS)
        return load

    def _start_gateway(self) -> LoadProcess:
        """Start a gateway and its load generator, and write the generator's keys."""
        name, port = f"{self._folder.name}-gateway", free_base_port(1)
        command = module("kvbus", "gateway", "--redis", f"{HOST}:{port}", "--dir", str(self._folder))
        self._children.wait_for_port(name, self._children.spawn(name, command), port)
        load = LoadProcess(self._children, f"{name}_load", module("benchmarks.loads.gateway", str(port)))
        load.call({"op": "fill"}, _FILL_SECONDS)
        return load

    def _nodes(self) -> list[dict[str, object]]:
        text = (self._folder / "cluster.json").read_text(encoding="utf-8")
        return cast("list[dict[str, object]]", json.loads(text)["nodes"])

    def _down(self) -> None:
        if (self._folder / "cluster.json").exists():
            run(module("kvbus", "cluster", "down", "--dir", str(self._folder)), _COMMAND_SECONDS)


class KvbusCp(Kvbus):
    """A separate cluster with a CP keyspace, so that idle Raft groups do not slow down the AP cluster."""

    name: SystemName = "kvbus CP"
    mode = "cp"

    def __init__(self, children: Children) -> None:
        super().__init__(children, "kvbus-cp")


class KvbusRedis(Kvbus):
    """A separate cluster whose keyspace has the settings that ``kvbus gateway --create`` chooses."""

    name: SystemName = "kvbus --create"
    mode = "cp"
    _keyspace_settings = '[keyspaces.default]\nmode = "cp"\nplacement = "one"\ntyped = true\nvalue_bytes = 1048576\n'

    def __init__(self, children: Children) -> None:
        super().__init__(children, "kvbus-redis")


class KvbusSecured(Kvbus):
    """A separate AP cluster that encrypts all traffic. Only the blocking client has credentials for it."""

    name: SystemName = "kvbus secured"
    _is_secured = True

    def __init__(self, children: Children) -> None:
        super().__init__(children, "kvbus-secured")


class KvbusTags(Kvbus):
    """A separate cluster with a CP keyspace that has the placement ``tags``, for transactions and ordered scans."""

    name: SystemName = "kvbus tags"
    mode = "cp"
    _keyspace_settings = '[keyspaces.default]\nmode = "cp"\nplacement = "tags"\n'

    def __init__(self, children: Children) -> None:
        super().__init__(children, "kvbus-tags")

    def start(self) -> None:
        """Start three nodes and write every key once."""
        self.start_nodes()
        self._loads[_LOADS["packed"]] = self._start_load("tags", KEYS)
