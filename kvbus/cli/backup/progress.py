"""The progress of a restore, which must also show in the log of a job."""

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from time import monotonic

from kvbus.cli.output import print_stderr, waiting

_LINE_SECONDS = 10.0


@contextmanager
def reported_progress(phase: str, unit: str) -> Generator[Callable[[int, int], None]]:
    """Yield a ``progress(done, total)`` callback. Without a terminal, it prints a line every ten seconds."""
    printed_at = monotonic()

    def print_line(done: int, total: int) -> None:
        nonlocal printed_at
        if monotonic() - printed_at >= _LINE_SECONDS:
            printed_at = monotonic()
            print_stderr(f"{phase}: {done:,} of {total:,} {unit}")

    with waiting(phase, unit) as draw:
        yield draw if sys.stderr.isatty() else print_line
