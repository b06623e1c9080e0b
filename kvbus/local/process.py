"""Node processes on the local machine: starting, identifying and signalling them, and reading their logs."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic, sleep

from kvbus.errors import ConfigError

LOG_VARIABLE = "KVBUS_LOG"
"""The environment variable that names a node's log file.

The node rotates the file itself, because the command that started the node has long exited.
"""
_NOT_INHERITED = re.compile(
    "NOTIFY_SOCKET|WATCHDOG_(USEC|PID)"
    "|KVBUS_(NODE__(?!FAILURE_TIMEOUT_MS).*|LISTEN__.*|CLUSTER__(INITIAL_MEMBERS|JOIN|REJOIN))",
    re.IGNORECASE,
)
_FLAGS = 6
_PF_EXITING = 0x4
_PF_KTHREAD = 0x200000
_EXEC_SECONDS = 1.0


def python_executable() -> str:
    """Return the Python interpreter. In a bundled program or under uWSGI, ``sys.executable`` is another program."""
    is_frozen = hasattr(sys, "frozen")
    # A program that embeds Python passes it no command line.
    if re.fullmatch(r"python[0-9.]*t?", Path(sys.executable or "").name) or (sys.orig_argv and not is_frozen):
        return sys.executable
    installed = Path(sys.prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")
    if is_frozen or not installed.exists():
        raise ConfigError(
            f"a local node needs a Python interpreter, and {sys.executable} is not one; run the program with Python, "
            "or start the node separately with kvbus cluster up"
        )
    return str(installed)


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a kvbus module.

    ``-P`` prevents files in the current directory, such as a ``queue.py``, from shadowing other modules.
    """
    return [python_executable(), "-P", "-m", module, *arguments]


def module_environment() -> dict[str, str]:
    """Return the environment for :func:`module_command`.

    It lacks the variables that address this process's service manager, and those that would replace a local node's
    name, directory, addresses or cluster. If kvbus was imported from the current directory, that directory is added to
    ``PYTHONPATH``.
    """
    environment = {name: value for name, value in os.environ.items() if not _NOT_INHERITED.fullmatch(name)}
    root = str(Path(__file__).parents[2])
    # The current directory may have been deleted.
    with suppress(FileNotFoundError):
        if root == os.getcwd():
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), root)))
    return environment


class DetachedProcess(subprocess.Popen[bytes]):
    """A process that may outlive this one."""

    def __del__(self) -> None:
        """Suppress the warning that ``Popen`` gives when it is garbage-collected while its process is running."""


def spawn(config: Path, log: Path, within: Sequence[str] = ()) -> subprocess.Popen[bytes]:
    """Start ``kvbus node --config CONFIG``, detached from the terminal, and append its output to ``log``.

    When the log reaches its size limit, the node renames it to ``log.old`` and starts a new one.

    ``within`` is a command prefix that execs the node in another context, such as a network namespace.
    """
    with open(log, "ab", opener=partial(os.open, mode=0o600)) as out:
        return DetachedProcess(
            [*within, *module_command("kvbus", "node", "--config", str(config))],
            env={**module_environment(), LOG_VARIABLE: str(log)},
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


def is_stopped(pid: int) -> bool:
    """Return whether a process is suspended until it receives SIGCONT."""
    stat = _stat(pid)
    if not stat and not Path("/proc/self/stat").exists():
        command = ["ps", "-o", "state=", "-p", str(pid)]
        stat = subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()
    return bool(stat) and stat[0][0] in "Tt"


def is_exiting(pid: int) -> bool:
    """Return whether an exiting process still holds files and sockets. Outside Linux, the result is always False.

    A process holds them until its last thread exits. That thread may still be waiting for the disk after the main
    thread and the command line are gone. A zombie process holds no files or sockets.
    """
    stat = _stat(pid)
    if not stat or not int(stat[_FLAGS]) & _PF_EXITING:
        return False
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return False
    return len(threads) > 1 or stat[0] not in "ZX"


def _runs_program(pid: int) -> bool:
    """Return whether a process is neither a kernel thread nor exiting (Linux only)."""
    stat = _stat(pid)
    return bool(stat) and stat[0] not in "ZX" and not int(stat[_FLAGS]) & (_PF_EXITING | _PF_KTHREAD)


def _stat(pid: int) -> list[str]:
    """Return the fields of ``/proc/PID/stat`` from the state onwards (proc(5)), or [] if there is no such process."""
    try:
        # The command name, in parentheses, may contain any character. The state is the letter that follows it.
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return []


def is_node(pid: int | None, config: str) -> bool:
    """Return whether process ``pid`` is alive and is the node that uses the file ``config``.

    PIDs are reused after a node exits, so the process's command line must contain that exact path. A process that has
    exited has none, even if it is still a zombie. Linux also shows an empty command line briefly during execve(2), so
    this function retries in that case.
    """
    if pid is None:
        return False
    file, deadline = Path(f"/proc/{pid}/cmdline"), monotonic() + _EXEC_SECONDS
    try:
        while not (line := file.read_bytes()) and _runs_program(pid) and monotonic() < deadline:
            sleep(0.001)
        return config in line.decode(errors="surrogateescape").split("\0")
    except FileNotFoundError:
        if Path("/proc/self/cmdline").exists():
            return False
    except OSError:
        return False
    # ps joins the arguments with spaces, which they may also contain. It escapes the characters that its locale lacks.
    shown = subprocess.run(["ps", "-ww", "-o", "command=", "-p", str(pid)], capture_output=True, check=False).stdout
    pattern = b".+".join(map(re.escape, re.split(b"[^ -~]+", os.fsencode(config))))
    return re.search(b"(^| )%b( |$)" % pattern, shown) is not None


def send_signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def last_line(log: Path, start: int) -> str:
    """Return the last non-blank line of ``log`` after offset ``start``. Ignore the offset if the log was rotated."""
    try:
        with log.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            if start and not size:
                # The last line has caused the rotation.
                return last_line(Path(f"{log}.old"), start)
            file.seek(start if start <= size else 0)
            lines = file.read().decode(errors="replace").split("\n")
    except OSError:
        return ""
    return next((line.strip() for line in reversed(lines) if line.strip()), "")
