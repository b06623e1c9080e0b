"""A ``sitecustomize`` module that hides the POSIX facilities that Windows lacks."""

import os
import select
import signal
import sys
import sysconfig

if __name__ == "sitecustomize":
    # These modules would look for their Windows parts.
    sysconfig.get_config_vars()
    for loaded in (
        "asyncio",
        "concurrent.futures.thread",
        "multiprocessing",
        "pytest",
        "rich.console",
        "ssl",
        "time_machine",
        "typer",
        "unittest.mock",
        "urllib.request",
        "uuid",
        "zmq",
    ):
        __import__(loaded)
    sys.modules["asyncio.events"]._get_event_loop_policy()
    sys.platform = "win32"
    sys.modules.update(dict.fromkeys(("fcntl", "resource", "termios", "uvloop")))
    del os.geteuid, os.getuid, os.fork, os.register_at_fork, os.uname, os.O_CLOEXEC, os.O_DIRECTORY
    del select.poll, select.POLLIN, signal.SIGKILL, signal.SIGSTOP
