"""A watchdog that cleans up a temporary cluster if its owner dies: ``python -m kvbus.local.watchdog FOLDER``.

The owner is the process that created the cluster. For each node that it starts, the owner writes a line with the PID
and the configuration file to the watchdog's pipe. The owner writes ``done`` when it has finished. If the owner dies,
the pipe closes instead. In both cases, the watchdog kills the nodes that are still running and removes the directory.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from kvbus.local.process import is_node, module_command, module_environment, send_signal

_DONE = "done"


class Watchdog:
    """The owner's handle to a watchdog process."""

    def __init__(self, folder: Path) -> None:
        reading, self._pipe = os.pipe()
        self._process = subprocess.Popen(
            module_command("kvbus.local.watchdog", str(folder)),
            env=module_environment(),
            stdin=reading,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        os.close(reading)
        _open_pipes[self._pipe] = None

    def watch(self, pid: int, config: str) -> None:
        """Register a process that has the argument ``config``, so that it does not outlive its owner."""
        os.write(self._pipe, f"{pid} {config}\n".encode())

    def close(self) -> None:
        """Make the watchdog clean up, and wait until it has finished."""
        os.write(self._pipe, f"{_DONE}\n".encode())
        del _open_pipes[self._pipe]
        os.close(self._pipe)
        self._process.wait()


_open_pipes: dict[int, None] = {}


def _close_pipes_after_fork() -> None:
    """Close the pipes in a forked child, which does not own them and may outlive the owner."""
    for pipe in _open_pipes:
        os.close(pipe)
    _open_pipes.clear()


os.register_at_fork(after_in_child=_close_pipes_after_fork)


def main() -> None:
    """Wait until the owner finishes or dies, and then clean up."""
    nodes: list[str] = []
    for line in sys.stdin:
        if line.strip() == _DONE:
            break
        nodes.append(line.strip())
    for node in nodes:
        pid, _, config = node.partition(" ")
        if is_node(int(pid), config):
            send_signal(int(pid), signal.SIGKILL)
    shutil.rmtree(sys.argv[1], ignore_errors=True)


if __name__ == "__main__":
    main()
