"""A fork server for CLI commands, which imports kvbus once instead of once per command.

Each command still runs in its own process, with real arguments, environment, streams and exit code. Neither the
commands nor the nodes that they start have capabilities.
"""

import atexit
import gc
import json
import os
import pkgutil
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryFile
from typing import cast

from kvbus.errors import ConfigError

WITHOUT_CAPABILITIES = () if os.geteuid() else ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
"""A command prefix that takes root's privileges away, as the systemd unit and the containers do."""
_COMMAND_SECONDS = 90.0
_RUN = b"!"
_PACKAGES = ("kvbus", "kvbus_modes", "kvbus_storage")
# Commands import these modules lazily, so importing the kvbus packages does not load them.
_ALSO = ("asyncio", "rich.console", "rich.progress", "rich.table", "uvicorn")


def environment() -> dict[str, str]:
    """Return the current environment with a PYTHONPATH that finds the code under test."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}


class CommandServer:
    """A handle to the fork server, which runs one command at a time."""

    def __init__(self) -> None:
        self._link, remote = socket.socketpair()
        with remote:
            self._process = subprocess.Popen(
                [*WITHOUT_CAPABILITIES, sys.executable, "-P", str(Path(__file__)), str(remote.fileno())],
                env=environment(),
                pass_fds=[remote.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )

    def run(self, arguments: Sequence[str]) -> subprocess.CompletedProcess[str]:
        """Run ``kvbus ARGUMENTS`` in the current directory with empty input. A command that hangs is killed."""
        with TemporaryFile("w+") as request, TemporaryFile("w+") as out, TemporaryFile("w+") as err:
            json.dump({"arguments": arguments, "environment": environment(), "folder": os.getcwd()}, request)
            request.seek(0)
            socket.send_fds(self._link, [_RUN], [stream.fileno() for stream in (request, out, err)])
            code = self._link.recv(1)
            if not code:
                raise RuntimeError("the process that runs commands has ended; its standard error says why")
            out.seek(0)
            err.seek(0)
            return subprocess.CompletedProcess(
                ["kvbus", *arguments], int.from_bytes(code, signed=True), out.read(), err.read()
            )

    def close(self) -> None:
        self._link.close()
        self._process.wait()


def _serve(link: socket.socket) -> None:
    fork = get_context("fork")
    while True:
        word, streams, _, _ = socket.recv_fds(link, len(_RUN), 3)
        if not word:
            return
        child = fork.Process(target=_run, args=streams)
        child.start()
        for stream in streams:
            os.close(stream)
        child.join(_COMMAND_SECONDS)
        if child.exitcode is None:
            child.kill()
            child.join()
        link.send((child.exitcode or 0).to_bytes(1, signed=True))


def _run(request: int, out: int, err: int) -> None:
    with open(request) as file:
        command = cast("dict[str, str]", json.load(file))
    os.dup2(out, 1)
    os.dup2(err, 2)
    os.chdir(command["folder"])
    os.environ.clear()
    os.environ.update(cast("Mapping[str, str]", command["environment"]))
    sys.argv = ["kvbus", *command["arguments"]]
    try:
        import_module("kvbus.cli.main").main()
    finally:
        # A forked child does not run atexit handlers by itself.
        atexit._run_exitfuncs()


def _load() -> None:
    for package in _PACKAGES:
        for module in pkgutil.walk_packages(import_module(package).__path__, f"{package}.", onerror=lambda name: None):
            if not module.name.endswith(".__main__"):
                # A module whose optional extra is not installed fails only in the commands that need it.
                with suppress(ImportError, ConfigError):
                    import_module(module.name)
    for name in _ALSO:
        import_module(name)
    # Garbage collection in a child would write to all pages shared with this process, and so copy them.
    gc.collect()
    gc.freeze()


if __name__ == "__main__":
    _load()
    _serve(socket.socket(fileno=int(sys.argv[1])))
