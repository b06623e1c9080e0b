"""Set-up for child processes. One function runs in the parent beforehand, and the other runs in each child."""

import os
import signal
from multiprocessing import parent_process
from multiprocessing.connection import wait as wait_for
from threading import Thread


def exclude_cwd_from_child_imports() -> None:
    """Prevent child processes from importing modules from the working directory, such as a ``queue.py``."""
    os.environ["PYTHONSAFEPATH"] = "1"


def exit_with_parent() -> None:
    """Ignore SIGINT, which the parent handles, and exit when the parent exits."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = parent_process()
    assert parent is not None

    def follow() -> None:
        wait_for([parent.sentinel])
        os._exit(1)

    Thread(target=follow, daemon=True).start()
