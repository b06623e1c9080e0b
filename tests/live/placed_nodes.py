"""Node processes with a command prefix, for example to run them in a mount namespace or under strace."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

from kvbus.client import Client
from kvbus.local.config_files import write_configs
from kvbus.local.folder import LocalNode, planned_node
from kvbus.local.launch import start, wait_until_ready
from tests.live.polling import wait_for
from tests.live.ports import free_base_port

# This command prefix kills the node if the test process dies.
DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
_END_SECONDS = 15.0
_CHANGE_SECONDS = 15.0


class PlacedNodes:
    """Configured but unstarted nodes ``n1``, ``n2``, … They exit with this process only if ``within`` ensures it."""

    def __init__(self, folder: Path, count: int, settings: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        base = free_base_port(count)
        planned = [planned_node(folder, number, base) for number in range(count)]
        extra = folder / "extra.toml"
        extra.write_text(settings, encoding="utf-8")
        write_configs(planned, mode=None, extra=extra, environ=os.environ)
        self.nodes: dict[str, LocalNode] = {node.name: node for node in planned}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, within: Mapping[str, Sequence[str]]) -> None:
        """Start each node in ``within`` with its command prefix, and wait until all started nodes are ready."""
        for name in within:
            self.launch(name, within[name])
        running = [node for name, node in self.nodes.items() if name in self._processes]
        wait_until_ready([], running, lambda done, total: None)

    def launch(self, name: str, within: Sequence[str] = ()) -> None:
        """Start a node with the command prefix ``within``, without waiting for it."""
        if name in self._processes:
            _clear(self._processes[name])
        started = start(self.nodes[name], within)
        self._processes[name] = started.process
        self.nodes[name] = replace(started.node, pid=started.process.pid)

    def client(self, name: str, deadline_ms: int = 3000) -> Client:
        """Open a client that connects only to this node, which therefore coordinates its requests."""
        return Client(self.nodes[name].client, routing="direct", deadline_ms=deadline_ms)

    def data(self, name: str) -> Path:
        """Return the node's data directory."""
        return Path(self.nodes[name].data_dir)

    def log(self, name: str) -> str:
        return self.nodes[name].log.read_text(encoding="utf-8", errors="replace")

    def wait_for_exit(self, name: str) -> int:
        """Wait for the node to exit and return its exit code."""
        return self._processes[name].wait(_END_SECONDS)

    def stop(self, name: str) -> int:
        """Send SIGTERM to the node and return its exit code."""
        self._processes[name].terminate()
        return self.wait_for_exit(name)

    def kill(self, name: str) -> None:
        self._processes[name].kill()
        self._processes[name].wait()

    def has_ended(self, name: str) -> bool:
        return self._processes[name].poll() is not None

    def stat(self, name: str, counter: str) -> int:
        """Return one of the engine's counters."""
        with self.client(name) as client:
            return cast("int", client.stats()[f"engine_{counter}"])

    def wait_for_stat(self, name: str, counter: str, expected: int) -> None:
        """Wait until one of the engine's counters is ``expected``."""
        wait_for(
            lambda: self.stat(name, counter) == expected,
            lambda: f"{name} has {counter} {self.stat(name, counter)}, not {expected}: {self.log(name)[-2000:]}",
            seconds=_CHANGE_SECONDS, pause_seconds=0.05,
        )  # fmt: skip

    def close(self) -> None:
        """Kill all remaining nodes and their child processes."""
        for process in self._processes.values():
            _clear(process)


@contextmanager
def placed_nodes(folder: Path, count: int, settings: str) -> Iterator[PlacedNodes]:
    """Configure nodes, and kill their processes afterwards."""
    nodes = PlacedNodes(folder, count, settings)
    try:
        yield nodes
    finally:
        nodes.close()


def _clear(process: subprocess.Popen[bytes]) -> None:
    """Kill the process group and reap the process."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
