"""Graceful shutdown on SIGTERM.

The node rejects new requests, finishes those in flight, fsyncs, saves its epoch lease for the next start and exits with
status 0.
"""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from time import sleep
from typing import cast

import pytest

from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus
from tests.live.ports import taken
from tests.live.wire_socket import WireSocket, code_of

pytestmark = pytest.mark.tier("data")


LOAD = 2000


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Yield a single-node cluster that has run and was stopped."""
    with local_cluster(tmp_path_factory.mktemp("stopped") / "cluster", nodes=1) as running:
        running.stop("n1")
        yield running


def _clock_and_epochs(cluster: LocalCluster, key: str) -> tuple[object, list[int]]:
    """Return the key's clock and the epochs of its versions, as the CLI prints them."""
    result = run_kvbus("get", key, "--connect", cluster.node("n1").client, "-o", "json", "--debug")
    assert result.returncode == 0, result.stderr
    printed = json.loads(result.stdout)
    return printed["clock"], sorted({dot[1] for dot in printed["dots"]})


def _overwrite(cluster: LocalCluster, key: bytes) -> None:
    with cluster.connect("n1") as wire:
        ctx = wire.ask(op="get", key=key, r=3).get("ctx")
        more = {} if ctx is None else {"ctx": ctx}
        assert wire.code(op="put", key=key, value=b"v", w=3, **more) == "ok"


def test_stop_under_load_loses_no_acknowledged_write(cluster: LocalCluster) -> None:
    acknowledged: list[int] = []
    refused: set[str] = set()
    said_before = len(cluster.log("n1"))
    with cluster.connect("n1") as wire:

        def listen_once() -> None:
            reply = wire.receive()
            if code_of(reply) == "ok":
                acknowledged.append(cast("int", reply["id"]))
            else:
                refused.add(code_of(reply))

        for number in range(LOAD):
            wire.send(id=number, op="put", key=b"stop-%d" % number, value=b"%d" % number, w=2)
            if number == LOAD // 2:
                listen_once()  # Wait until the node is really processing requests.
                cluster.signal("n1", signal.SIGTERM)
        is_running = True
        while is_running:
            is_running = cluster.node("n1").is_running()
            while not wire.is_silent(0.05):
                listen_once()
    assert acknowledged
    assert refused <= {"shutting_down"}
    assert '"event": "stopped"' in cluster.log("n1")[said_before:]
    cluster.start("n1")
    with cluster.connect("n1") as wire:
        for number in acknowledged:
            assert wire.ask(op="get", key=b"stop-%d" % number, r=1)["values"] == [b"%d" % number]
    print(f"{len(acknowledged)} of {LOAD} puts were acknowledged around the stop")


def test_queued_requests_are_answered_during_shutdown(cluster: LocalCluster) -> None:
    count, keys = 6000, [b"waiting-%d" % number for number in range(64)]
    with cluster.connect("n1") as wire:
        for number in range(count):
            wire.send(id=number, op="mget", keys=keys)
        answered = {cast("int", wire.receive()["id"])}
        cluster.signal("n1", signal.SIGTERM)
        codes: set[str] = set()
        while len(answered) < count:
            reply = wire.receive()
            answered.add(cast("int", reply["id"]))
            codes.add(code_of(reply))
    assert "shutting_down" in codes
    cluster.wait_for_end("n1")
    cluster.start("n1")


def test_clean_restart_keeps_the_version_epoch_and_a_crash_does_not(cluster: LocalCluster) -> None:
    for _ in range(2):
        _overwrite(cluster, b"hold")
    clock, (epoch,) = _clock_and_epochs(cluster, "hold")
    assert clock == [["n1", 2]]
    cluster.stop("n1")
    cluster.start("n1")
    _overwrite(cluster, b"hold")
    assert _clock_and_epochs(cluster, "hold") == ([["n1", 3]], [epoch])
    cluster.kill("n1")
    cluster.start("n1")
    _overwrite(cluster, b"hold")
    clock, (first, second) = _clock_and_epochs(cluster, "hold")
    assert clock == [["n1", 4]]
    assert first == epoch < second


def test_log_truncated_after_a_clean_stop_forces_a_new_epoch(cluster: LocalCluster) -> None:
    for _ in range(2):
        _overwrite(cluster, b"cut")
    _, (epoch,) = _clock_and_epochs(cluster, "cut")
    cluster.stop("n1")
    # The seal is 29 bytes long, so this also truncates the last batch before it.
    newest = max(Path(cluster.node("n1").data_dir).glob("log-*"))
    os.truncate(newest, newest.stat().st_size - 40)
    said_before = len(cluster.log("n1"))
    cluster.start("n1")
    assert "but it had reached LSN" in cluster.log("n1")[said_before:]
    _overwrite(cluster, b"cut")
    assert _clock_and_epochs(cluster, "cut")[1][-1] > epoch


def _node_process(cluster: LocalCluster, name: str) -> subprocess.CompletedProcess[str]:
    return run_kvbus("node", "--config", cluster.node(name).config)


def test_a_second_process_on_one_data_directory_is_refused(cluster: LocalCluster) -> None:
    identity = Path(cluster.node("n1").data_dir, "node.json").read_bytes()
    second = _node_process(cluster, "n1")
    assert second.returncode == 1
    assert "is used by another process" in second.stderr
    assert "Traceback" not in second.stderr
    assert Path(cluster.node("n1").data_dir, "node.json").read_bytes() == identity
    with cluster.connect("n1") as wire:
        assert wire.code(op="put", key=b"first", value=b"v") == "ok"


def test_node_exits_when_its_data_directory_is_moved(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "cluster", nodes=1) as running:
        data = Path(running.node("n1").data_dir)
        data.rename(data.with_name("moved"))
        running.wait_for_end("n1")
        assert "was moved or deleted while the node ran" in running.log("n1")
        data.with_name("moved").rename(data)
        running.start("n1")


@pytest.mark.parametrize("purpose", ["client", "peer", "gossip", "http"])
def test_port_in_use_is_reported(stopped: LocalCluster, purpose: str) -> None:
    port = int(str(getattr(stopped.node("n1"), purpose)).rpartition(":")[2])
    with taken(port):
        node = _node_process(stopped, "n1")
    assert node.returncode == 1
    assert f"[listen] {purpose}" in node.stderr
    assert str(port) in node.stderr
    assert "Traceback" not in node.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_the_exit_code_is_0_for_both_signals(stopped: LocalCluster, number: signal.Signals) -> None:
    # The failed starts in the previous test must not prevent this one.
    node = subprocess.Popen(
        [sys.executable, "-m", "kvbus", "node", "--config", stopped.node("n1").config],
        env=environment(),
        stderr=subprocess.PIPE,
        text=True,
    )
    assert node.stderr is not None
    with node.stderr:
        for line in node.stderr:
            if '"event": "serving"' in line:
                break
        with WireSocket(stopped.node("n1").client) as wire:
            assert wire.code(op="ping") == "ok"
        node.send_signal(number)
        assert '"event": "stopped"' in node.stderr.read()
    assert node.wait(10) == 0


def test_shutdown_finishes_in_flight_requests_and_rejects_new_ones(cluster: LocalCluster) -> None:
    """A write that requires a hung replica keeps the node draining until that replica resumes.

    The test runs within the 1.5 s before the heartbeats to the hung node time out.
    """
    hanging, stopping = cluster.pid("n3"), cluster.pid("n1")
    with cluster.connect("n1") as wire, cluster.connect("n1") as other:
        assert wire.code(op="ping") == other.code(op="ping") == "ok"
        os.kill(hanging, signal.SIGSTOP)
        try:
            wire.send(id=b"slow", op="put", key=b"slow", value=b"v", w=3)
            assert wire.code(op="put", key=b"quick", value=b"v", w=2) == "ok"
            os.kill(stopping, signal.SIGTERM)
            while (code := other.code(op="get", key=b"quick")) == "ok":
                pass
            assert code == "shutting_down"
            status, _, body = cluster.http("n1", "/readyz")
            assert (status, json.loads(body)["ready"]) == (503, False)
            assert cluster.http("n1", "/healthz")[0] == 200
            assert other.code(op="put", key=b"quick", value=b"v") == "shutting_down"
            assert other.code(op="mget", keys=[b"quick"]) == "shutting_down"
            assert other.code(op="scan") == "shutting_down"
            assert other.code(op="ping") == "ok"
            with cluster.connect("n1") as late:
                assert late.code(op="put", key=b"late", value=b"v") == "shutting_down"
        finally:
            os.kill(hanging, signal.SIGCONT)
        reply = wire.receive()
        assert (reply["id"], code_of(reply)) == (b"slow", "ok")
    cluster.wait_for_end("n1")


@pytest.mark.parametrize("way", ["kill", "stop"])
def test_stop_and_kill_succeed_when_cluster_json_cannot_be_written(stopped: LocalCluster, way: str) -> None:
    stopped.command("start", "n1")
    # A directory blocks the temporary file for cluster.json, which simulates a full disk.
    (stopped.folder / "cluster.json.new").mkdir()
    try:
        result = run_kvbus("cluster", way, "n1", "--dir", str(stopped.folder))
        assert (result.returncode, result.stderr) == (0, "")
        status = run_kvbus("cluster", "status", "--dir", str(stopped.folder), "-o", "json")
        assert [node["state"] for node in json.loads(status.stdout)["nodes"]] == ["ended"]
    finally:
        (stopped.folder / "cluster.json.new").rmdir()


@pytest.mark.long
def test_requests_are_rejected_while_the_http_server_shuts_down(cluster: LocalCluster) -> None:
    """The HTTP server takes 0.1 s to shut down. A write that is ignored in that time has an unknown outcome."""
    host, _, port = cluster.node("n1").http.rpartition(":")
    with cluster.connect("n1") as wire:
        assert wire.code(op="ping") == "ok"
        cluster.signal("n1", signal.SIGTERM)
        with suppress(ConnectionError):
            while True:
                socket.create_connection((host, int(port))).close()
                sleep(0.005)
        wire.send(op="put", key=b"late", value=b"v")
        assert code_of(wire.receive(2)) == "shutting_down"
    cluster.wait_for_end("n1")
