"""Starting a local cluster. A failure partway through leaves no process running."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from errno import ENOSPC
from pathlib import Path

import pytest
from typer.testing import CliRunner

from kvbus.cli.cluster.local import app
from kvbus.local import launch, ports
from kvbus.local.config_files import write_configs
from kvbus.local.folder import ClusterFolder, LocalNode, planned_node


def test_failure_to_write_the_cluster_file_leaves_no_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    processes: list[subprocess.Popen[bytes]] = []

    def start(node: LocalNode) -> launch.StartedNode:
        processes.append(subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"]))
        return launch.StartedNode(node, processes[-1], 0)

    def write(self: ClusterFolder, nodes: list[LocalNode]) -> None:
        if len(processes) > 1:
            raise OSError(ENOSPC, "No space left on device", str(self.path))

    monkeypatch.setattr(launch, "start", start)
    monkeypatch.setattr(ClusterFolder, "write", write)
    said = CliRunner().invoke(app, ["up", "--dir", str(tmp_path), "--base-port", "21900"])
    assert said.exit_code == 1
    assert str(tmp_path) in said.output
    assert len(processes) == 2
    assert None not in [process.poll() for process in processes]


def test_concurrent_starts_of_a_node_spawn_one_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    planned = planned_node(tmp_path, 0, 21_900)
    write_configs([planned], mode=None, extra=None, environ={})
    ClusterFolder(tmp_path).write([planned])
    processes: list[subprocess.Popen[bytes]] = []

    def start(node: LocalNode) -> launch.StartedNode:
        command = [sys.executable, "-c", "input()", node.config]
        processes.append(subprocess.Popen(command, stdin=subprocess.PIPE))
        return launch.StartedNode(node, processes[-1], 0)

    monkeypatch.setattr(launch, "start", start)
    try:
        with ThreadPoolExecutor(4) as commands:
            started = list(commands.map(lambda _: launch.start_stopped(ClusterFolder(tmp_path), "n1"), range(4)))
        assert len([each for each in started if each is not None]) == len(processes) == 1
        assert ClusterFolder(tmp_path).node("n1").pid == processes[0].pid
    finally:
        for process in processes:
            process.communicate()


def test_new_directory_without_a_peer_to_accept_it_fails_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    node = LocalNode(name="n1", client="", peer="", gossip="", http="", pid=0, config="", data_dir="")
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        answer = {"ready": False, "members": {"n1": "up", "n2": "down"}, "reasons": {"not_accepted": "it is new"}}
        monkeypatch.setattr(launch, "readiness", lambda http: answer)
        monkeypatch.setattr(launch, "_REFUSED_SECONDS", 0.0)
        with pytest.raises(launch.StartError, match="start another one first"):
            launch.wait_until_ready([launch.StartedNode(node, process, 0)], [], lambda ready, count: None)


def test_full_log_is_rotated_and_the_exit_reason_is_still_reported(tmp_path: Path) -> None:
    node = planned_node(tmp_path, 0, 21900)
    node.folder.mkdir()
    Path(node.config).write_text(f'[node]\nname = "n1"\ndata_dir = "{node.data_dir}"\n')
    with node.log.open("wb") as log:
        log.truncate(20 << 20)
    started = launch.start(node)
    with pytest.raises(launch.StartError, match="does not exist; put it back"):
        launch.wait_until_ready([started], [], lambda ready, count: None)
    assert {each.name for each in node.folder.iterdir()} == {"config.toml", "log", "log.old"}


def test_ephemeral_port_range_is_detected_and_avoided(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "range").write_text("7000\t8000\n")
    monkeypatch.setattr(ports, "_OUTGOING", tmp_path / "range")
    assert ports.ephemeral_overlap(range(6970, 7000)) is ports.ephemeral_overlap(range(8001, 8031)) is None
    assert ports.ephemeral_overlap(range(6971, 7001)) == ports.ephemeral_overlap(range(8000, 8030)) == range(7000, 8001)
    assert ports.free_base_port(3) > 8000


def test_unknown_ephemeral_port_range_causes_no_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "_OUTGOING", tmp_path / "none")
    assert ports.ephemeral_overlap(range(40_000, 40_010)) is None
