"""The kvbus cluster under test: three nodes on loopback, started by ``kvbus cluster up`` with its defaults."""

from __future__ import annotations

import json
from typing import cast

from benchmarks.measurement import GRACE_SECONDS, Sample, Scenario, SystemName
from benchmarks.processes import Children, LoadProcess, free_ports, module, run

_NODES = 3
_PORTS_PER_NODE = 10
_FILL_SECONDS = 120.0
_COMMAND_SECONDS = 60.0


class Kvbus:
    """A cluster and its load generators. ``place`` names its directory, and ``engine`` is its storage engine."""

    name: SystemName = "kvbus"
    mode = "ap"

    def __init__(self, children: Children, place: str = "kvbus", engine: str = "lsm") -> None:
        self._children = children
        self._folder = children.folder / place
        self._engine = engine
        self._load: LoadProcess | None = None
        self._dealers: LoadProcess | None = None
        self._pids: list[int] = []

    def missing(self) -> str | None:
        """Return None, because kvbus is always available."""
        return None

    def start(self) -> None:
        """Start three nodes and write every key once."""
        base = free_ports(_NODES * _PORTS_PER_NODE)
        self._children.cleanup.callback(self._down)
        settings = self._folder.with_suffix(".toml")
        settings.write_text(f'[storage]\nengine = "{self._engine}"\n', encoding="utf-8")
        up = ("up", "--mode", self.mode, "--dir", str(self._folder), "--nodes", str(_NODES), "--base-port", str(base))
        run(module("kvbus", "cluster", *up, "--config", str(settings)), _COMMAND_SECONDS)
        nodes = self._nodes()
        self._pids = [pid for node in nodes if isinstance(pid := node["pid"], int)]
        addresses = ",".join(str(node["client"]) for node in nodes)
        self._load, self._dealers = (
            LoadProcess(self._children, f"{self._folder.name}-{name}", module(f"benchmarks.{name}", addresses))
            for name in ("kvbus_load", "dealer_load")
        )
        for load in (self._load, self._dealers):
            load.ask({"op": "fill"}, _FILL_SECONDS)

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        load = self._dealers if scenario.way == "bare DEALERs" else self._load
        assert load is not None
        request = {
            "op": scenario.op,
            "outstanding": scenario.outstanding,
            "way": scenario.way,
            "seconds": seconds,
        }
        return Sample.from_map(load.ask(request, seconds + GRACE_SECONDS))

    def process_ids(self) -> list[int]:
        """Return the nodes' process ids."""
        return self._pids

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
