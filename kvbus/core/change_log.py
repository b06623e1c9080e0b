"""An in-memory log of the keys that were recently written on this node. It is active only while clients watch."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable
from itertools import takewhile

_MAX_KEYS = 65_536
_MAX_BYTES = 16 << 20


class ChangeLog:
    """A bounded list of distinct keys, ordered by the sequence number of their latest change.

    Writers report keys only while ``is_on`` is True. When the log is full, the oldest keys are evicted.
    """

    __slots__ = ("_bytes", "_known_after", "_numbers", "is_on", "last")

    def __init__(self) -> None:
        self.is_on = False
        self.last: int = 0
        """The sequence number of the newest change."""
        # Changes up to this sequence number are no longer known.
        self._known_after = 0
        self._numbers: OrderedDict[bytes, int] = OrderedDict()
        self._bytes = 0

    def set_recording(self, is_on: bool) -> None:
        """Start or stop recording changes."""
        if is_on != self.is_on:
            self.is_on = is_on
            self.invalidate()

    def add(self, keys: Iterable[bytes]) -> None:
        """Record a write to each of ``keys``."""
        numbers = self._numbers
        for key in keys:
            self.last += 1
            if key in numbers:
                numbers.move_to_end(key)
            else:
                self._bytes += len(key)
            numbers[key] = self.last
        while len(numbers) > _MAX_KEYS or self._bytes > _MAX_BYTES:
            key, self._known_after = numbers.popitem(last=False)
            self._bytes -= len(key)

    def invalidate(self) -> None:
        """Discard all recorded changes, for example after a bulk write. Watchers must then scan the keys again."""
        self.last += 1
        self._known_after = self.last
        self._numbers.clear()
        self._bytes = 0

    def keys_after(self, number: int) -> list[bytes] | None:
        """Return all keys that changed after ``number``, or None if some of those changes are no longer known."""
        if number < self._known_after:
            return None
        return [key for key, _ in takewhile(lambda entry: entry[1] > number, reversed(self._numbers.items()))]

    def since(
        self, number: int, heads: Container[bytes], head_bytes: int, prefix: bytes, most: int
    ) -> tuple[list[bytes], int] | None:
        """Return the first ``most`` matching keys that changed after ``number``, and the number to resume from.

        The logged keys are engine keys, which start with a *head* that identifies the keyspace and the partition. A key
        matches if its first ``head_bytes`` bytes are in ``heads`` and are followed by ``prefix``. The keys are returned
        without their heads. The result is None if the changes after ``number`` are not known.
        """
        if number < self._known_after or number > self.last:
            return None
        matches: list[tuple[bytes, int]] = []
        for key, changed in reversed(self._numbers.items()):
            if changed <= number:
                break
            if key.startswith(prefix, head_bytes) and key[:head_bytes] in heads:
                matches.append((key, changed))
        first = matches[: -most - 1 : -1]
        return [key[head_bytes:] for key, _ in first], first[-1][1] if len(matches) > most else self.last

    # Plug-ins may use these earlier names.
    switch, lose = set_recording, invalidate
