"""The entry point of ``kvbus``, which sets up signal handling before the slow imports."""

import gc
import os
import signal

_YOUNG_OBJECTS = 50_000
"""Imports create many objects and almost no garbage. With this threshold, a short command never collects garbage."""


def main() -> None:
    """Run the command line."""
    # No work has started yet, so Ctrl-C can terminate the process without a traceback.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if os.getpid() == 1:
        # The default signal actions do not stop PID 1 in a container.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, frame: os._exit(128 + number))
    gc.set_threshold(_YOUNG_OBJECTS)
    from kvbus.cli.main import main as run

    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        run()
    finally:
        # The garbage collection at exit skips frozen objects.
        gc.freeze()
