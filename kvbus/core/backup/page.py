"""A page of a backup, which holds rows in a form that is the same for all modes. Source: FORMAT.md of kvbus.backup."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from struct import pack, unpack

from kvbus.core.columns import pack_full_column, unpack_full_column


@dataclass(slots=True)
class Page:
    """Rows in key order, stored as parallel lists. A key with siblings has one row for each sibling.

    Attributes:
        expiries_ms: The Unix time at which each value expires, or 0 if it never expires.
        revisions: The revision of each value as clients see it, or 0 in a mode without revisions.
    """

    keys: list[bytes] = field(default_factory=list[bytes])
    values: list[bytes] = field(default_factory=list[bytes])
    expiries_ms: list[int] = field(default_factory=list[int])
    revisions: list[int] = field(default_factory=list[int])

    def add(self, key: bytes, value: bytes, expiry_ms: int = 0, revision: int = 0) -> None:
        """Append one row."""
        self.keys.append(key)
        self.values.append(value)
        self.expiries_ms.append(expiry_ms)
        self.revisions.append(revision)

    def rows(self) -> Iterator[tuple[bytes, bytes, int, int]]:
        """Yield the arguments of :meth:`add` for each row."""
        return zip(self.keys, self.values, self.expiries_ms, self.revisions, strict=True)

    def encode(self) -> bytes:
        """Return the page's bytes."""
        numbers = pack(f"<{2 * len(self.keys)}Q", *self.expiries_ms, *self.revisions)
        return b"".join((pack_full_column(self.keys), pack_full_column(self.values), numbers))

    @classmethod
    def decode(cls, data: bytes) -> Page:
        """Decode the result of :meth:`encode`.

        Raises:
            ValueError: The columns are truncated or differ in length.
        """
        keys, end = unpack_full_column(data)
        values, end = unpack_full_column(data, end)
        count = len(keys)
        if len(values) != count or len(data) - end != 16 * count:
            raise ValueError("the columns of the page differ in length")
        numbers = unpack(f"<{2 * count}Q", data[end:])
        return cls(keys, values, list(numbers[:count]), list(numbers[count:]))
