"""The entry point of ``kvbus``, which sets up signal handling before the slow imports."""

from __future__ import annotations

import gc
import os
import signal


def main() -> None:
    """Run the command line."""
    # No work has started yet, so Ctrl-C can terminate the process without a traceback.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if os.getpid() == 1:
        # The default signal actions do not stop PID 1 in a container.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, frame: os._exit(128 + number))
    # Imports create many objects and almost no garbage. Frozen objects are also skipped by the collection at exit.
    gc.disable()
    from kvbus.cli.main import main as run

    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    run()
