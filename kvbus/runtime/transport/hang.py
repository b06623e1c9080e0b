"""The injected fault ``admin.hang``, which blocks the event loop and leaves all connections open."""

import signal
from collections.abc import Callable
from time import monotonic, sleep

_POLL_SECONDS = 0.02


def hang(seconds: float, confirm: Callable[[], object]) -> None:
    """Call ``confirm``, and then block the main thread for ``seconds`` or until the process receives SIGCONT."""
    received: list[int] = []
    previous_handler = signal.signal(signal.SIGCONT, lambda number, frame: received.append(number))
    confirm()
    end = monotonic() + seconds
    while not received and monotonic() < end:
        sleep(_POLL_SECONDS)
    signal.signal(signal.SIGCONT, previous_handler)
