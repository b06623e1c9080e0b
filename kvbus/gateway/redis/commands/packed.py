"""Compact, read-only sets and hashes, which let a command use more of them than would fit into memory as objects."""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import accumulate, pairwise

ITEM_MEMORY_BYTES = 96
"""The memory that a member or a field occupies in addition to its contents, unless it is packed."""


class _Column:
    def __init__(self, items: Sequence[bytes]) -> None:
        self._data, self._offsets = b"".join(items), array("I", accumulate(map(len, items), initial=0))
        self.memory_bytes = len(self._data) + self._offsets.itemsize * len(items)

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, index: int) -> bytes:
        return self._data[self._offsets[index] : self._offsets[index + 1]]

    def __iter__(self) -> Iterator[bytes]:
        return (self._data[start:end] for start, end in pairwise(self._offsets))


class PackedSet(_Column, AbstractSet[bytes]):
    """The sorted members of a set in one buffer."""

    def __init__(self, members: Iterable[bytes]) -> None:
        super().__init__(sorted(members))

    def __contains__(self, member: object) -> bool:
        return isinstance(member, bytes) and (index := bisect_left(self, member)) < len(self) and self[index] == member


class PackedHash(Mapping[bytes, bytes]):
    """The names of a hash in one buffer, and its values in another."""

    def __init__(self, fields: Mapping[bytes, bytes]) -> None:
        self._names = PackedSet(fields)
        self._values = _Column([fields[name] for name in self._names])
        self.memory_bytes = self._names.memory_bytes + self._values.memory_bytes
        # A reply that repeats a field must not hold a copy for each time.
        self._returned: dict[bytes, bytes] = {}

    def __len__(self) -> int:
        return len(self._names)

    def __getitem__(self, name: bytes) -> bytes:
        if name not in self._returned and name in self._names:
            self._returned[name] = self._values[bisect_left(self._names, name)]
        return self._returned[name]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._names)
