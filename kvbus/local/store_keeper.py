"""The parent of a ``LocalStore``'s node, which stops it when no process uses the store any more.

It runs as ``python -m kvbus.local.store_keeper FOLDER NODE DESCRIPTOR``. Three ``flock`` locks coordinate the
processes, and the kernel releases them when a process dies:

=====================  =========================================================================================
lock on                meaning
=====================  =========================================================================================
the directory          A process starts or stops the node, or tests another lock. Commands take this lock too.
``store.lock``         Every process that has the store open holds a shared lock.
the node's directory   The keeper holds it while it runs. A node that a command has started has no keeper.
=====================  =========================================================================================

The keeper inherits the directory's lock as ``DESCRIPTOR``. It starts the node itself, so that the death of the process
that opens the store can never leave a node without a keeper. It imports little, because the node's start waits for it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN, flock
from pathlib import Path
from time import sleep

from kvbus.local.process import DetachedProcess, module_command, module_environment, spawn

USERS_FILE = "store.lock"
POLL_SECONDS = 0.05


def start_keeper(folder: Path, name: str, folder_lock: int) -> subprocess.Popen[bytes]:
    """Start the keeper of the node ``name``. The caller holds the directory's lock as ``folder_lock``."""
    with (folder / name / "log").open("ab") as log:
        return DetachedProcess(
            module_command("kvbus.local.store_keeper", str(folder), name, str(folder_lock)),
            env=module_environment(),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[folder_lock],
            start_new_session=True,
        )


def is_held(name: str, folder: int) -> bool:
    """Return whether a process holds a lock on the entry ``name`` of the directory with the descriptor ``folder``."""
    try:
        descriptor = os.open(name, os.O_RDONLY, dir_fd=folder)
    except FileNotFoundError:
        return False
    try:
        return not _try_lock(descriptor)
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    try:
        flock(descriptor, LOCK_EX | LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _wait_until_unused(node: subprocess.Popen[bytes], folder: int) -> bool:
    """Return True, with the directory locked, when the store has no user. Return False if the node exits first."""
    while node.poll() is None:
        if _try_lock(folder):
            if not is_held(USERS_FILE, folder):
                return True
            flock(folder, LOCK_UN)
        sleep(POLL_SECONDS)
    return False


def main() -> None:
    """Run the node until the store has no user."""
    path, name, inherited_lock = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    # Descriptors stay valid if the directory is moved.
    folder = os.open(".", os.O_RDONLY, dir_fd=inherited_lock)
    flock(os.open(name, os.O_RDONLY, dir_fd=folder), LOCK_SH)
    node = spawn(path / name / "config.toml", path / name / "log")
    signal.signal(signal.SIGTERM, lambda number, frame: node.terminate())
    try:
        from kvbus.local.folder import STOP_SECONDS, ClusterFolder

        cluster_folder = ClusterFolder(path)
        cluster_folder.set_pid(name, node.pid)
        os.close(inherited_lock)
        if _wait_until_unused(node, folder):
            node.terminate()
            node.send_signal(signal.SIGCONT)
            with suppress(subprocess.TimeoutExpired):
                node.wait(STOP_SECONDS)
            with suppress(OSError):
                if os.path.samestat(os.fstat(folder), path.stat()):
                    cluster_folder.set_pid(name, None)
    finally:
        node.kill()
        node.wait()


if __name__ == "__main__":
    main()
