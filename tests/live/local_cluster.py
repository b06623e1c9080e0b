"""Real node processes on loopback, started, stopped and killed through the command line."""

from __future__ import annotations

import atexit
import os
import re
import signal
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from shutil import copytree
from time import monotonic, sleep
from urllib.error import HTTPError

from kvbus.local.folder import ClusterFolder, LocalNode
from kvbus.local.launch import readiness
from tests.live.command_server import CommandServer
from tests.live.ports import free_base_port
from tests.live.wire_socket import WireSocket, code_of

KEYS_VARIABLE = "KVBUS_TEST_KEYS"
"""The variable that names a credentials directory for the clusters under test (``make test-long``)."""
_PATIENCE_SECONDS = 30.0
_SAYING_SECONDS = 5.0
# Bypass proxies, which cannot reach this machine's loopback interface.
open_here = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


@cache
def _command_server() -> CommandServer:
    server = CommandServer()
    atexit.register(server.close)
    return server


def run_kvbus(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the CLI of the code under test, which is either a checkout or an installed wheel."""
    return _command_server().run(arguments)


class LocalCluster:
    """A local cluster in one directory, with nodes ``n1``, ``n2``, … Each command blocks until it is done."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._place = ClusterFolder(folder)

    def node(self, name: str) -> LocalNode:
        """Return the node's entry in ``cluster.json``."""
        return self._place.node(name)

    @property
    def names(self) -> list[str]:
        """The names of all nodes, running or not."""
        return [node.name for node in self._place.nodes()]

    @property
    def addresses(self) -> list[str]:
        """The client addresses of all nodes."""
        return [node.client for node in self._place.nodes()]

    def command(self, *arguments: str) -> str:
        """Run ``kvbus cluster ARGUMENTS --dir …`` and return its output."""
        done = run_kvbus("cluster", *arguments, "--dir", str(self.folder))
        assert done.returncode == 0, f"kvbus cluster {' '.join(arguments)}: {done.stdout}{done.stderr}"
        return done.stdout

    def start(self, name: str) -> None:
        """Start the node and wait until it is serving and all nodes are connected."""
        self.command("start", name)

    def restore(self) -> None:
        """Restart every stopped node and wait until all nodes are serving and connected."""
        for name in self.names:
            if not self.node(name).is_running():
                self.start(name)
        if not all(map(self._sees_all, self.names)):
            self.wait_until_whole()

    def wait_until_whole(self) -> None:
        """Wait until each node can write to all replicas and reports all members as up.

        Member status alone is not enough. After a node has hung, peers that wait for a lost reply consider it
        unresponsive until it sends something, and only a new request makes it do so.
        """
        give_up = monotonic() + _PATIENCE_SECONDS
        for name in self.names:
            with self.connect(name) as wire:
                while True:
                    ctx = wire.ask(op="get", key=b"whole").get("ctx")
                    put = wire.ask(op="put", key=b"whole", value=b"v", ctx=ctx, w=len(self.names), deadline_ms=200)
                    if code_of(put) == "ok" and self._sees_all(name):
                        break
                    assert monotonic() < give_up, f"{name} is not whole after {_PATIENCE_SECONDS} s: {put}"
                    sleep(0.02)

    def _sees_all(self, name: str) -> bool:
        return readiness(self.node(name).http) == {"ready": True, "members": dict.fromkeys(self.names, "up")}

    def kill(self, name: str) -> None:
        """Send SIGKILL to the node directly, without the CLI's start-up delay."""
        os.kill(self.pid(name), signal.SIGKILL)
        self.wait_for_end(name)
        self._place.mark_stopped(name)

    def stop(self, name: str) -> None:
        """Stop the node cleanly."""
        self.command("stop", name)

    def signal(self, name: str, number: signal.Signals) -> None:
        os.kill(self.pid(name), number)

    def wait_for_end(self, name: str) -> None:
        """Wait until the node's process has exited."""
        assert self.node(name).wait_for_exit(), f"{name} still runs"

    def pid(self, name: str) -> int:
        """Return the node's process id, after asserting that the node is running."""
        node = self.node(name)
        assert node.pid is not None
        assert node.is_running(), f"{name} has ended:\n{self.log(name)[-4000:]}"
        return node.pid

    def log(self, name: str) -> str:
        return self.node(name).log.read_text(encoding="utf-8", errors="replace")

    def says(self, name: str, words: str) -> bool:
        """Return whether ``words`` appear in the node's log. Wait briefly, because a background thread writes it."""
        give_up = monotonic() + _SAYING_SECONDS
        while words not in self.log(name):
            if monotonic() > give_up:
                return False
            sleep(0.01)
        return True

    def memory_kib(self, name: str) -> int:
        """Return the node's anonymous resident memory (RssAnon)."""
        status = Path(f"/proc/{self.pid(name)}/status").read_text(encoding="ascii")
        found = re.search(r"^RssAnon:\s+(\d+) kB$", status, re.MULTILINE)
        assert found is not None
        return int(found[1])

    def processor_seconds(self, name: str) -> float:
        """Return the CPU time that the node has used."""
        fields = Path(f"/proc/{self.pid(name)}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def largest_mappings(self, name: str) -> str:
        """Return the size in KiB and the name of the node's five largest mappings, by anonymous memory."""
        smaps = Path(f"/proc/{self.pid(name)}/smaps").read_text(encoding="utf-8")
        found = re.findall(r"^[0-9a-f]+-[0-9a-f]+ (.*)$(?s:.*?)^Anonymous: +(\d+) kB$", smaps, re.MULTILINE)
        largest = sorted(((int(kib), place.split()[-1]) for place, kib in found), reverse=True)[:5]
        return ", ".join(f"{kib} in {place}" for kib, place in largest)

    def http(self, name: str, path: str, *, method: str = "GET") -> tuple[int, str, str]:
        """Send an HTTP request to the node and return the status, content type and body."""
        request = urllib.request.Request(f"http://{self.node(name).http}{path}", method=method)
        try:
            with open_here(request, timeout=10) as answer:
                return answer.status, answer.headers.get("Content-Type", ""), answer.read().decode()
        except HTTPError as error:
            with error:
                return error.code, error.headers.get("Content-Type", ""), error.read().decode()

    def metric(self, name: str, sample: str) -> float:
        """Return the value of ``sample``, named as in the exposition format, or 0 if it is absent."""
        _, _, body = self.http(name, "/metrics")
        for line in body.splitlines():
            if line.startswith(f"{sample} "):
                return float(line.rpartition(" ")[2])
        return 0.0

    def connect(self, name: str) -> WireSocket:
        """Open a raw DEALER to the node's client port."""
        return WireSocket(self.node(name).client)

    def assert_unharmed(self, pids: Sequence[int]) -> None:
        """Assert that no node has restarted or logged a fatal error."""
        assert [self.pid(name) for name in self.names] == list(pids)
        for name in self.names:
            assert '"event": "fatal"' not in self.log(name), self.log(name)[-4000:]

    @property
    def pids(self) -> list[int]:
        """The process ids of all nodes."""
        return [self.pid(name) for name in self.names]


@contextmanager
def local_cluster(
    folder: Path, *, nodes: int = 3, settings: str = "", mode: str = "ap", room: int = 0, secure: bool = False
) -> Iterator[LocalCluster]:
    """Run a cluster in ``folder`` and kill its processes afterwards.

    ``settings`` is TOML for all nodes. ``room`` is the number of additional nodes for which ports are reserved.
    A ``secure`` cluster uses the credentials in ``folder / "keys"``, if there are any.
    """
    extra: list[str] = []
    folder.mkdir(parents=True, exist_ok=True)
    if settings:
        (folder / "extra.toml").write_text(settings, encoding="utf-8")
        extra = ["--config", str(folder / "extra.toml")]
    cluster = LocalCluster(folder)
    if (keys := os.environ.get(KEYS_VARIABLE)) is not None:
        copytree(keys, folder / "keys", dirs_exist_ok=True)
    if secure or keys is not None:
        extra += ["--secure"]
    if mode != "ap":
        extra += ["--mode", mode]
    cluster.command("up", "--nodes", str(nodes), "--base-port", str(free_base_port(nodes + room)), *extra)
    try:
        yield cluster
    finally:
        for name in cluster.names:
            node = cluster.node(name)
            if node.is_running() and node.pid is not None:
                os.kill(node.pid, signal.SIGKILL)
