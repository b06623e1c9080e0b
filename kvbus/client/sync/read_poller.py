"""Waiting for readable sockets: poll(2), or select(2) on Windows, which has no poll."""

import select
from time import sleep


class SelectPoller:
    """The part of :func:`select.poll` that the client uses. Any thread may change the descriptors during a wait."""

    def __init__(self) -> None:
        self._descriptors: dict[int, int] = {}

    def register(self, descriptor: int, events: int) -> None:
        self._descriptors[descriptor] = events

    def unregister(self, descriptor: int) -> None:
        del self._descriptors[descriptor]

    def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
        """Wait until a descriptor is readable, and return each readable descriptor with its events."""
        descriptors = self._descriptors.copy()
        if not descriptors:
            # Windows rejects a select without sockets.
            sleep(timeout_ms / 1000)
            return []
        try:
            readable, _, _ = select.select(list(descriptors), [], [], timeout_ms / 1000)
        except OSError:
            # Another thread has closed a socket. Reading the remaining ones without need is harmless.
            return list(self._descriptors.items())
        return [(descriptor, descriptors[descriptor]) for descriptor in readable]


POLLIN: int = getattr(select, "POLLIN", 1)
open_poller: type[SelectPoller] = getattr(select, "poll", SelectPoller)
