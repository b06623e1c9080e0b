"""A load generator with an adjustable rate. It verifies that every read returns the latest write."""

from collections.abc import Sequence
from threading import Event, Thread
from time import monotonic

from kvbus.cli.demo.results import check
from kvbus.client import Client

_CLIENTS = 4
_BATCH = 5
_KEYS = 4000
"""The number of keys that each client overwrites in a cycle."""


class Traffic:
    """Client threads that run for the duration of the ``with`` block.

    Each client uses its own keys. ``rate`` is the total number of operations per second.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self.rate = 0.0
        self.failure: Exception | None = None
        self.operations = 0
        self._addresses = list(addresses)
        self._ended = Event()
        self._written = [dict[bytes, bytes]() for _ in range(_CLIENTS)]
        self._threads = [Thread(target=self._run, args=(number,)) for number in range(_CLIENTS)]

    def __enter__(self) -> Traffic:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()

    def verify(self, client: Client) -> int:
        """Verify every key that was written and return the number of keys. The load must have stopped."""
        written = {key: value for each in self._written for key, value in each.items()}
        keys = list(written)
        for first in range(0, len(keys), 1000):
            _read(client, {key: written[key] for key in keys[first : first + 1000]})
        return len(keys)

    def _run(self, number: int) -> None:
        try:
            with Client(self._addresses, key="") as client:
                self._write_and_read(client, number)
        except Exception as error:
            self.failure = error

    def _write_and_read(self, client: Client, number: int) -> None:
        written, count, due = self._written[number], 0, monotonic()
        while not self._ended.is_set():
            if not self.rate:
                self._ended.wait(0.1)
                due = monotonic()
                continue
            fresh = {b"%d/%d" % (number, (count + n) % _KEYS): b"%d" % (count + n) for n in range(_BATCH)}
            client.put_many(fresh, raise_on_error=True)
            written.update(fresh)
            _read(client, fresh)
            count += _BATCH
            self.operations += 2 * _BATCH
            due = max(due + 2 * _BATCH * _CLIENTS / self.rate, monotonic() - 1)
            self._ended.wait(max(0.0, due - monotonic()))


def _read(client: Client, expected: dict[bytes, bytes]) -> None:
    for (key, value), reply in zip(expected.items(), client.get_many(list(expected), raise_on_error=True), strict=True):
        check(reply.values == [value], f"{key!r} has the latest value")
