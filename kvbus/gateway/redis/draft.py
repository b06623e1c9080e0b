"""A hash or a set that commands change in place, so that an edit costs time in proportion to the change."""

from collections.abc import Mapping, Sequence

from kvbus.core.typed.writes import ITEM_OVERHEAD_BYTES


class Draft:
    """A private copy of a hash, or of a set whose members have empty values.

    Attributes:
        size_bytes: The size that counts towards the keyspace's limit.
    """

    def __init__(self, items: dict[bytes, bytes]) -> None:
        self.items = items
        self.size_bytes = sum(map(len, items)) + sum(map(len, items.values())) + ITEM_OVERHEAD_BYTES * len(items)
        # Both are empty until a command chooses members at random. From then on, they have every name in ``items``.
        self._names: list[bytes] = []
        self._positions: dict[bytes, int] = {}

    def names(self) -> Sequence[bytes]:
        """Return the names in an order that is the same in every process, so that a seed repeats a random choice."""
        if not self._names:
            self._names = sorted(self.items)
            self._positions = {name: position for position, name in enumerate(self._names)}
        return self._names

    def size_after(self, changes: Mapping[bytes, bytes | None]) -> int:
        growth = sum(_size(name, value) - _size(name, self.items.get(name)) for name, value in changes.items())
        return self.size_bytes + growth

    def apply(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Set the items, and remove those whose value is None."""
        self.size_bytes = self.size_after(changes)
        for name, value in changes.items():
            if value is not None:
                if self._names and name not in self.items:
                    self._positions[name] = len(self._names)
                    self._names.append(name)
                self.items[name] = value
            elif self.items.pop(name, None) is not None and self._names:
                position, last = self._positions.pop(name), self._names.pop()
                if last != name:
                    self._names[position], self._positions[last] = last, position


def _size(name: bytes, value: bytes | None) -> int:
    return 0 if value is None else len(name) + len(value) + ITEM_OVERHEAD_BYTES
