"""Management of a benchmark's child processes: starting them, exchanging JSON lines and stopping them."""

import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import cast

from benchmarks.harness.measurement import BenchmarkError
from tests.live.polling import poll

HOST = "127.0.0.1"
CHECKOUT = Path(__file__).resolve().parents[2]
_STOP_SECONDS = 5.0
_POLL_SECONDS = 0.05


class Children:
    """The child processes of one run. Leaving the context stops them by process id, in reverse order."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.cleanup = ExitStack()

    def __enter__(self) -> Children:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A second Ctrl-C must not interrupt the cleanup. Ignoring it is safe because every stop has a timeout.
        before = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            self.cleanup.close()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def spawn(self, name: str, command: Sequence[str], *, has_pipes: bool = False) -> subprocess.Popen[bytes]:
        """Start ``command`` with its output in ``name.log``. With ``has_pipes``, stdin and stdout are pipes."""
        with self.log(name).open("ab") as log:
            # A new session keeps Ctrl-C from reaching the child, so that this process can stop the children in order.
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE if has_pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if has_pipes else log,
                stderr=log,
                env=environment(),
                cwd=self.folder,
                start_new_session=True,
            )
        self.cleanup.callback(_stop, process)
        return process

    def log(self, name: str) -> Path:
        """Return the path of the log file of the child ``name``."""
        return self.folder / f"{name}.log"

    def wait_for_port(self, name: str, process: subprocess.Popen[bytes], port: int, seconds: float = 20.0) -> None:
        """Wait until ``process`` accepts connections on ``port``.

        Raises:
            BenchmarkError: The process exited, or the wait timed out. The message includes the end of its log.
        """
        poll(lambda: _is_listening(port) or process.poll() is not None, seconds=seconds, pause_seconds=_POLL_SECONDS)
        if not _is_listening(port):
            raise BenchmarkError(f"{name} is not listening on port {port}:\n{tail(self.log(name))}")


class LoadProcess:
    """A long-running load generator that replies to each JSON line with a JSON line."""

    def __init__(self, children: Children, name: str, command: Sequence[str]) -> None:
        self._name = name
        self._log = children.log(name)
        self._process = children.spawn(name, command, has_pipes=True)

    def call(self, request: Mapping[str, object], seconds: float) -> dict[str, object]:
        """Send ``request`` and wait for the reply.

        Raises:
            BenchmarkError: The load generator exited or timed out. The message includes the end of its log.
        """
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        line = b""
        try:
            process.stdin.write(json.dumps(request).encode() + b"\n")
            process.stdin.flush()
            ready, _, _ = select.select([process.stdout], [], [], seconds)
            if ready:
                line = process.stdout.readline()
        except BrokenPipeError:
            pass
        if not line:
            raise BenchmarkError(f"{self._name} did not respond to {dict(request)!r}:\n{tail(self._log)}")
        return cast("dict[str, object]", json.loads(line))


def run(command: Sequence[str], seconds: float) -> str:
    """Run ``command`` to completion and return its standard output.

    Raises:
        BenchmarkError: The command failed or took longer than ``seconds``. After a failure, the message includes its
            output.
    """
    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
        cwd=CHECKOUT,
    )
    try:
        stdout, stderr = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        raise BenchmarkError(f"{' '.join(command)} did not finish within {seconds:.0f} s") from None
    finally:
        _interrupt(process)
    if process.returncode:
        raise BenchmarkError(f"{' '.join(command)} failed ({process.returncode}):\n{stderr[-2000:]}{stdout[-500:]}")
    return stdout


def module(name: str, *arguments: str) -> list[str]:
    """Return the command that runs a Python module with the current interpreter."""
    return [sys.executable, "-m", name, *arguments]


def environment() -> dict[str, str]:
    """Return this process's environment without kvbus settings and with the checkout's sources on PYTHONPATH."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("KVBUS_")}
    roots = [str(CHECKOUT / root) for root in (".", "modes", "storage")]
    return {**inherited, "PYTHONPATH": os.pathsep.join([*roots, *filter(None, [inherited.get("PYTHONPATH")])])}


def tail(log: Path) -> str:
    """Return the last lines of a log file, or an empty string if it cannot be read."""
    try:
        return "\n".join(log.read_text(errors="replace").splitlines()[-15:])
    except OSError:
        return ""


def _is_listening(port: int) -> bool:
    try:
        socket.create_connection((HOST, port), timeout=1).close()
    except OSError:
        return False
    return True


def _interrupt(process: subprocess.Popen[str]) -> None:
    """Stop a command if it is still running. SIGINT comes first, so that the command can clean up."""
    if process.poll() is None:
        process.send_signal(signal.SIGINT)
        try:
            process.communicate(timeout=_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()


def _stop(process: subprocess.Popen[bytes]) -> None:
    if process.stdin is not None:
        process.stdin.close()
    process.terminate()
    try:
        process.wait(_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    # The signal can interrupt the child's own cleanup. The processes that it has left are still in its group.
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    if process.stdout is not None:
        process.stdout.close()
