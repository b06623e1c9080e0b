"""Which keys were written lately on this node, as long as somebody wants to know."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable
from itertools import takewhile

_MOST_KEYS = 65_536
_MOST_BYTES = 16 << 20


class ChangeLog:
    """The names of keys, each once, in the order of their last change, which has a number.

    ``is_on`` says whether writes are to be told here. What no longer fits is forgotten, the oldest first.
    """

    __slots__ = ("_bytes", "_known_after", "_numbers", "is_on", "last")

    def __init__(self) -> None:
        self.is_on = False
        self.last: int = 0
        """The newest change's number."""
        # What changed up to here is not known.
        self._known_after = 0
        self._numbers: OrderedDict[bytes, int] = OrderedDict()
        self._bytes = 0

    def switch(self, is_on: bool) -> None:
        """Begin to take note of changes, or end it."""
        if is_on != self.is_on:
            self.is_on = is_on
            self.lose()

    def add(self, keys: Iterable[bytes]) -> None:
        """Take note of keys that are written now."""
        numbers = self._numbers
        for key in keys:
            self.last += 1
            if key in numbers:
                numbers.move_to_end(key)
            else:
                self._bytes += len(key)
            numbers[key] = self.last
        while len(numbers) > _MOST_KEYS or self._bytes > _MOST_BYTES:
            key, self._known_after = numbers.popitem(last=False)
            self._bytes -= len(key)

    def lose(self) -> None:
        """Forget everything: so much was written that whoever wants to know has to look."""
        self.last += 1
        self._known_after = self.last
        self._numbers.clear()
        self._bytes = 0

    def keys_after(self, number: int) -> list[bytes] | None:
        """Return all keys that changed after ``number``, or None if some of them are forgotten."""
        if number < self._known_after:
            return None
        return [key for key, _ in takewhile(lambda entry: entry[1] > number, reversed(self._numbers.items()))]

    def since(
        self, number: int, heads: Container[bytes], head_bytes: int, prefix: bytes, most: int
    ) -> tuple[list[bytes], int] | None:
        """Return the first ``most`` keys that changed after ``number``, and the number to go on from.

        Only those count whose first ``head_bytes`` are in ``heads``, with ``prefix`` behind. None: that is not known.
        """
        if number < self._known_after or number > self.last:
            return None
        found: list[tuple[bytes, int]] = []
        for key, changed in reversed(self._numbers.items()):
            if changed <= number:
                break
            if key.startswith(prefix, head_bytes) and key[:head_bytes] in heads:
                found.append((key, changed))
        first = found[: -most - 1 : -1]
        return [key[head_bytes:] for key, _ in first], first[-1][1] if len(found) > most else self.last
