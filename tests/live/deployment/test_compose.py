"""Tests of the files in ``compose/``, as far as they can run without containers."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from time import monotonic, time
from types import SimpleNamespace

import pytest
from ruamel.yaml import YAML

from kvbus import Client
from kvbus.local.launch import readiness
from tests.live.polling import wait_for
from tests.live.ports import free_base_port
from tests.live.prometheus import Prometheus
from tests.monitoring import BOARDS, expanded, need_promtool, panels
from tests.tidy.tree import CHECKOUT

FOLDER = CHECKOUT / "compose"
NODES = ("n1", "n2", "n3")
JOINS = "n4"


@dataclass
class Container:
    """A node service from ``compose.yaml``, run as a local process on the ports that start at ``port``."""

    settings: dict[str, str]
    port: int
    log: Path
    process: subprocess.Popen[bytes] | None = None

    @property
    def data_dir(self) -> str:
        return self.settings["KVBUS_NODE__DATA_DIR"]

    def start(self) -> None:
        with self.log.open("wb") as log:
            self.process = subprocess.Popen([FOLDER / "entrypoint.sh"], env=self.settings, stderr=log)

    def wait_for_log(self, text: str) -> str:
        read_log = partial(self.log.read_text, encoding="utf-8")
        wait_for(lambda: text in read_log(), read_log, seconds=30, pause_seconds=0.02)
        return read_log()

    def stop(self) -> int:
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(10)


@pytest.fixture
def containers(tmp_path: Path) -> Iterator[list[Container]]:
    """Yield the three initial nodes and the joining node, unstarted and with empty data directories."""
    services = YAML(typ="safe").load(FOLDER / "compose.yaml")["services"]
    base = free_base_port(len(NODES) + 1)

    def here(setting: str, node: str) -> str:
        named = re.sub(r"\b0\.0\.0\.0:", f"{node}:", setting)
        return re.sub(r"\bn([1-4]):740(\d)", lambda at: f"127.0.0.1:{base + 10 * int(at[1]) - 10 + int(at[2])}", named)

    found: list[Container] = []
    for number, name in enumerate((*NODES, JOINS)):
        (tmp_path / name).mkdir()
        settings = {key: here(str(value), name) for key, value in services[name]["environment"].items()}
        settings["KVBUS_NODE__DATA_DIR"] = str(tmp_path / name)
        # Service names do not resolve outside Compose.
        settings |= {"KVBUS_NODE__HOST": "127.0.0.1"} if "KVBUS_NODE__HOST" in settings else {}
        settings["PATH"] = f"{Path(sys.executable).parent}:{os.defpath}"
        found.append(Container(settings, base + 10 * number, tmp_path / f"{name}.log"))
    try:
        yield found
    finally:
        for container in found:
            if container.process is not None:
                container.process.kill()
                container.process.wait()


def _image_health_check() -> list[str]:
    command = re.search(r"^HEALTHCHECK .*\\\n +CMD (\[.*\])$", (FOLDER / "Dockerfile").read_text("utf-8"), re.MULTILINE)
    assert command is not None
    words: list[str] = json.loads(command[1])
    return words


def _wait_for_members(container, names) -> None:
    http = f"127.0.0.1:{container.port + 3}"
    wait_for(lambda: readiness(http).get("members") == dict.fromkeys(names, "up"), pause_seconds=0.02)


def _health_check(container: Container) -> int:
    """Run the image's health check with an unreachable proxy configured, and return its exit code."""
    words = [word.replace(":7403", f":{container.port + 3}") for word in _image_health_check()]
    environ = {**container.settings, "http_proxy": f"http://127.0.0.1:{container.port + 4}"}
    return subprocess.run(words, env=environ, capture_output=True, check=False).returncode


def test_entrypoint_runs_a_cluster_that_is_healthy_and_stops_cleanly(
    containers: list[Container],
) -> None:
    *first, joining = containers
    assert _health_check(containers[0]) == 1
    for container in first:
        container.start()
    for container in first:
        container.wait_for_log('"event": "serving"')
        _wait_for_members(container, NODES)
        assert _health_check(container) == 0
    with Client(f"tcp://127.0.0.1:{containers[0].port}") as client:
        client.put(b"cart", b"beer", w=3)
        joining.start()
        joining.wait_for_log('"event": "serving"')
        _wait_for_members(joining, (*NODES, JOINS))
    assert [container.stop() for container in containers] == [0, 0, 0, 0]
    assert all('"event": "stopped"' in container.log.read_text("utf-8") for container in containers)


@pytest.mark.slow
def test_each_query_has_data_from_the_traffic_or_its_panel_says_why_not(containers, tmp_path) -> None:
    need_promtool()
    nodes = dict(zip(NODES, containers, strict=False))
    for container in nodes.values():
        container.start()
    for container in nodes.values():
        _wait_for_members(container, NODES)
    url = "kvbus://" + ",".join(f"127.0.0.1:{each.port}" for each in nodes.values())
    http = {name: SimpleNamespace(http=f"127.0.0.1:{each.port + 3}") for name, each in nodes.items()}
    everything = [panel for board in BOARDS for panel in panels(board)]
    explained = [panel["title"] for panel in everything if "is empty while" in panel["description"]]
    histories = ["History size by keyspace", "History age by keyspace", "Archive age by keyspace"]
    indexes = ["Size by index", "Progress by index"]
    assert explained == [*histories, *indexes, "Errors and degraded replies", "Block cache hits", "Disk usage"]

    def with_empty_query():
        return [
            panel["title"]
            for panel in everything
            for query in panel["targets"]
            if all(each["value"][1] == "NaN" for each in prometheus.ask_at(expanded(query["expr"], "10s"), time()))
        ]

    with (
        closing(Prometheus(tmp_path / "prometheus", SimpleNamespace(names=NODES, node=http.get))) as prometheus,
        subprocess.Popen([sys.executable, FOLDER / "traffic.py", url]) as traffic,
    ):
        try:
            prometheus.wait_for()
            wait_for(lambda: set(with_empty_query()) <= set(explained), with_empty_query, pause_seconds=1)
        finally:
            traffic.kill()

    # The nodes' settings do not name the keyspace that the traffic has added.
    assert [each.stop() for each in nodes.values()] == [0, 0, 0]
    for container in containers:
        container.start()
    _wait_for_members(containers[-1], (*NODES, JOINS))


def test_chown_does_not_delay_start_and_sigterm_interrupts_a_delayed_start(containers: list[Container]) -> None:
    node = containers[0]
    node.start()
    node.wait_for_log('"event": "serving"')
    assert node.stop() == 0

    subprocess.run(["chown", "-R", f"{os.getuid()}:{os.getgid()}", node.data_dir], check=True)
    node.start()
    assert "waiting" not in node.wait_for_log('"event": "serving"')
    assert node.stop() == 0

    # The first start from a copied data directory waits for up to 15 seconds.
    shutil.move(node.data_dir, f"{node.data_dir}-before")
    shutil.copytree(f"{node.data_dir}-before", node.data_dir)
    node.start()
    node.wait_for_log("waiting")
    begun = monotonic()
    assert node.stop() == 0
    assert monotonic() - begun < 2


@pytest.mark.parametrize("name", ["compose.yaml", "keys.yaml"])
def test_compose_files_match_the_schema(name: str) -> None:
    checker = str(Path(sys.executable).with_name("check-jsonschema"))
    command = [checker, "--builtin-schema", "vendor.compose-spec", str(FOLDER / name)]
    assert subprocess.run(command, check=False).returncode == 0


def test_up_wait_has_a_health_check_to_wait_for() -> None:
    # Some versions of Compose fail "up --wait" if a service disables its health check.
    services = YAML(typ="safe").load(FOLDER / "compose.yaml")["services"]
    assert not [name for name, service in services.items() if service.get("healthcheck", {}).get("disable")]
    # An image built by Podman has no health check of its own.
    assert all(services[name]["healthcheck"]["test"] == ["CMD", *_image_health_check()] for name in (*NODES, JOINS))


def test_the_image_is_built_once_and_selinux_lets_containers_read_the_checkout() -> None:
    services = YAML(typ="safe").load(FOLDER / "compose.yaml")["services"]
    assert [name for name, service in services.items() if "build" in service] == ["n1"]
    mounts = [mount for service in services.values() for mount in service.get("volumes", ()) if mount.startswith(".")]
    assert mounts
    assert all(mount.endswith(":ro,z") for mount in mounts)


@pytest.mark.parametrize(
    ("arguments", "given", "run"),
    [
        ([], {}, "/data: node --config /dev/null"),
        ([], {"KVBUS_NODE__DATA_DIR": "/disk", "KVBUS_CONFIG": "/n1.toml"}, "/disk: node --config /n1.toml"),
        (["node", "--config", "/n1.toml"], {}, "/data: node --config /n1.toml"),
        (["cluster", "up", "--dir", "/my kv"], {}, ": cluster up --dir /my kv"),
    ],
)
def test_data_directory_is_set_only_for_the_node_command(
    tmp_path: Path, arguments: list[str], given: dict[str, str], run: str
) -> None:
    (tmp_path / "kvbus").write_text('#!/bin/sh\necho "${KVBUS_NODE__DATA_DIR-}: $*"\n', encoding="utf-8")
    (tmp_path / "kvbus").chmod(0o755)
    image = re.search(r"^ENV (.*)$", (FOLDER / "Dockerfile").read_text(encoding="utf-8"), re.MULTILINE)
    assert image is not None
    variables = dict(each.split("=", 1) for each in image[1].split()) | given
    environ = {**variables, "PATH": f"{tmp_path}:{os.defpath}"}
    assert subprocess.check_output([FOLDER / "entrypoint.sh", *arguments], env=environ, text=True) == f"{run}\n"
