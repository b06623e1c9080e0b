"""The launcher of real node processes on loopback, for the tests and the benchmarks."""

import atexit
import os
import re
import signal
import subprocess
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path
from shutil import copytree
from typing import cast
from urllib.error import HTTPError

from kvbus.client import Client
from kvbus.local.config_files import write_configs
from kvbus.local.folder import ClusterFolder, LocalNode, planned_node
from kvbus.local.launch import readiness, start, wait_until_ready
from tests.live.command_server import CommandServer
from tests.live.polling import poll, wait_for
from tests.live.ports import free_base_port
from tests.live.processes import status_bytes
from tests.live.wire_socket import WireSocket, code_of

KEYS_VARIABLE = "KVBUS_TEST_KEYS"
"""The variable that names a credentials directory for the clusters under test (``make test-long``)."""
_PATIENCE_SECONDS = 30.0
_SAYING_SECONDS = 5.0
_END_SECONDS = 15.0
_CHANGE_SECONDS = 15.0
DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
"""A command prefix that kills a process if the test process dies."""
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


def _output_of(arguments: Sequence[str]) -> str:
    done = run_kvbus(*arguments)
    assert done.returncode == 0, f"kvbus {' '.join(arguments)}: {done.stdout}{done.stderr}"
    return done.stdout


class LocalCluster:
    """A local cluster in one directory, with nodes ``n1``, ``n2``, … Each command blocks until it is done.

    ``run`` runs ``kvbus`` with the given arguments, returns its output and raises an exception if it fails. The nodes
    inherit the code and the environment of the command that starts them.
    """

    def __init__(self, folder: Path, run: Callable[[Sequence[str]], str] = _output_of) -> None:
        self.folder = folder
        self._place = ClusterFolder(folder)
        self._run = run
        self._launched: dict[str, subprocess.Popen[bytes]] = {}

    def up(self, nodes: int, settings: str = "", *, mode: str = "ap", room: int = 0, secure: bool = False) -> None:
        """Create the cluster on free ports with ``kvbus cluster up``. :func:`local_cluster` explains the arguments."""
        options = ["--config", str(self._write_settings(settings))] if settings else []
        if secure:
            options += ["--secure"]
        if mode != "ap":
            options += ["--mode", mode]
        self.command("up", "--nodes", str(nodes), "--base-port", str(free_base_port(nodes + room)), *options)

    def configure(self, nodes: int, settings: str) -> None:
        """Create the cluster on free ports, but start no node."""
        base = free_base_port(nodes)
        planned = [planned_node(self.folder, number, base) for number in range(nodes)]
        write_configs(planned, mode=None, extra=self._write_settings(settings), environ=os.environ)
        self._place.write(planned)

    def _write_settings(self, settings: str) -> Path:
        self.folder.mkdir(parents=True, exist_ok=True)
        path = self.folder / "extra.toml"
        path.write_text(settings, encoding="utf-8")
        return path

    def down(self) -> None:
        """Stop all nodes cleanly, if the cluster has been created."""
        if self._place.exists():
            self.command("down")

    def close(self) -> None:
        """Kill all nodes, and the child processes of those that :meth:`launch` started."""
        for name in list(self._launched):
            self._reap(name)
        for node in self._place.nodes() if self._place.exists() else ():
            if node.pid is not None and node.is_running():
                os.kill(node.pid, signal.SIGKILL)

    @property
    def nodes(self) -> dict[str, LocalNode]:
        """The entries of all nodes in ``cluster.json``, by name."""
        return {node.name: node for node in self._place.nodes()}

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
        return self._run(["cluster", *arguments, "--dir", str(self.folder)])

    def start(self, name: str) -> None:
        """Start the node and wait until it is serving and all nodes are connected."""
        self._reap(name)
        self.command("start", name)

    def launch(self, name: str, within: Sequence[str] = ()) -> None:
        """Start the node as a child process with the command prefix ``within``, without waiting for it."""
        self._reap(name)
        self._launched[name] = start(self.node(name), within).process
        with self._place.locked():
            self._place.set_pid(name, self._launched[name].pid)

    def start_within(self, prefixes: Mapping[str, Sequence[str]]) -> None:
        """Launch each of the given nodes with its command prefix, and wait until all launched nodes are ready."""
        for name, within in prefixes.items():
            self.launch(name, within)
        wait_until_ready([], [self.node(name) for name in self._launched], lambda done, total: None)

    def exit_code(self, name: str) -> int:
        """Wait for a launched node to exit, and return its exit code."""
        return self._launched[name].wait(_END_SECONDS)

    def terminate(self, name: str) -> int:
        """Send SIGTERM to a launched node, and return its exit code."""
        self._launched[name].terminate()
        return self.exit_code(name)

    def has_ended(self, name: str) -> bool:
        """Return whether a launched node has exited."""
        return self._launched[name].poll() is not None

    def _reap(self, name: str) -> None:
        """Kill the process group of the node's last launch, if there was one."""
        if (process := self._launched.pop(name, None)) is not None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def restore(self) -> None:
        """Restart every stopped node and wait until all nodes are serving and connected."""
        for name in self.names:
            if not self.node(name).is_running():
                self.start(name)
        if not all(map(self._sees_all, self.names)):
            self.wait_until_whole()

    def wait_until_whole(self) -> None:
        """Wait until each node can write and reports all members as up. An AP write must reach all replicas.

        Member status alone is not enough. After a node has hung, peers that wait for a lost reply consider it
        unresponsive until it sends something, and only a new request makes it do so.
        """
        pending, put = self.names, dict[str, object]()

        def are_whole() -> bool:
            nonlocal put
            while pending:
                with self.connect(pending[0]) as wire:
                    is_cp = wire.ask(op="hello", v=1)["keyspaces"]["default"]["mode"] == "cp"
                    ctx = wire.ask(op="get", key=b"whole").get("ctx")
                    options = {} if is_cp else {"ctx": ctx, "w": len(self.names)}
                    put = wire.ask(op="put", key=b"whole", value=b"v", deadline_ms=200, **options)
                if code_of(put) != "ok" or not self._sees_all(pending[0]):
                    return False
                del pending[0]
            return True

        wait_for(are_whole, lambda: f"{pending[0]} is not whole: {put}", seconds=_PATIENCE_SECONDS, pause_seconds=0.02)

    def _sees_all(self, name: str) -> bool:
        state = readiness(self.node(name).http)
        return state.get("ready") is True and state["members"] == dict.fromkeys(self.names, "up")

    def kill(self, name: str) -> None:
        """Send SIGKILL to the node directly, without the CLI's start-up delay."""
        if name in self._launched:
            self._launched[name].kill()
            self._launched[name].wait()
        else:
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
        return poll(lambda: words in self.log(name), seconds=_SAYING_SECONDS, pause_seconds=0.01)

    def memory_kib(self, name: str) -> int:
        """Return the node's anonymous resident memory (RssAnon)."""
        return status_bytes(self.pid(name)) >> 10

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

    def stats(self, name: str) -> dict[str, int]:
        """Return the node's reply to ``stats``."""
        with self.client(name) as client:
            return cast("dict[str, int]", client.stats())

    def engine_stat(self, name: str, counter: str) -> int:
        """Return one of the engine's counters."""
        return self.stats(name)[f"engine_{counter}"]

    def wait_for_engine_stat(self, name: str, counter: str, expected: int) -> None:
        """Wait until one of the engine's counters is ``expected``."""
        wait_for(
            lambda: self.engine_stat(name, counter) == expected,
            lambda: f"{name} has {counter} {self.engine_stat(name, counter)}, not {expected}: {self.log(name)[-2000:]}",
            seconds=_CHANGE_SECONDS, pause_seconds=0.05,
        )  # fmt: skip

    def data(self, name: str) -> Path:
        """Return the node's data directory."""
        return Path(self.node(name).data_dir)

    def client(self, name: str, *, keyspace: str = "default", deadline_ms: int = 3000) -> Client:
        """Open a client that connects only to this node, which therefore coordinates its requests."""
        return Client(self.node(name).client, routing="direct", keyspace=keyspace, deadline_ms=deadline_ms)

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
    if (keys := os.environ.get(KEYS_VARIABLE)) is not None:
        copytree(keys, folder / "keys", dirs_exist_ok=True)
    with closing(LocalCluster(folder)) as cluster:
        cluster.up(nodes, settings, mode=mode, room=room, secure=secure or keys is not None)
        yield cluster


@contextmanager
def unstarted_cluster(folder: Path, *, nodes: int = 3, settings: str = "") -> Iterator[LocalCluster]:
    """Configure a cluster whose nodes the test launches itself, and kill their processes afterwards."""
    with closing(LocalCluster(folder)) as cluster:
        cluster.configure(nodes, settings)
        yield cluster
