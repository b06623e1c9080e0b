"""The records of a Raft group's indexes: a marker for each keyspace, and the entries and the size of each index.

Source: FORMATS.md, "Index records".
"""

import json
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from operator import call
from struct import Struct
from typing import NamedTuple, cast

from kvbus.core.indexes.definition import Definition, definition_of
from kvbus.core.indexes.encoding import AFTER_VALUES, MISFIT, parse
from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES
from kvbus_modes.cp.indexes.prefixes import PrefixTable, prefix_table
from kvbus_modes.cp.raft.entries import REVISION_BYTES

SPACE_BYTES = 4
COMPLETE = b"\x80"
"""The ``built_to`` of a complete index. It sorts after every partition that has user keys."""
ENTRY = Struct("<8s2sH?")
"""An entry's record: the expiry time, the partition, the size of the key without the prefix, and the misfit flag."""
NO_EXPIRY = bytes(8)
_NUMBER_BYTES = 8
_HIDDEN = 0x8000
_encode = cast("Callable[[Callable[[object], bytes], object], bytes]", call)
"""Applies an encoder to a value. Pyright cannot infer the type of ``call`` as an argument of ``map``."""

type Contents = tuple[bytes, object]
"""A record's expiry time, as an entry stores it, and its parsed value."""


class Index(NamedTuple):
    """One index in one Raft group.

    Attributes:
        head: The prefix of its entries, which is the marker's key and the log index that has started the index.
        built_to: The partition and the user key below which the records have entries.
    """

    head: bytes
    definition: Definition
    built_to: bytes = b""

    @property
    def number(self) -> int:
        return int.from_bytes(self.head[-_NUMBER_BYTES:])

    @property
    def entry_range(self) -> tuple[bytes, bytes]:
        return self.head, index_head(self.head[:-_NUMBER_BYTES], self.number + 1)

    @property
    def size_key(self) -> bytes:
        """The key of the record with the total size of the entries. It follows them."""
        return self.head + AFTER_VALUES

    def add_changes(self, entries: dict[bytes, bytes], key: bytes, old: Contents | None, new: Contents | None) -> int:
        """Add the entries that change if the record at the engine key ``key`` does, and return the growth in bytes.

        An empty entry is a deletion.
        """
        head, definition, _ = self
        before, after = old and definition.values(old[1]), new and definition.values(new[1])
        if old and new and before == after and old[0] == new[0]:
            return 0
        if not definition.covers(rest := key[ENGINE_HEAD_BYTES + len(definition.prefix) :]):
            return 0
        tag, encoders, growth_bytes = definition.tag(rest), definition.encoders, 0
        if before:
            entry_key = b"".join([head, tag, *map(_encode, encoders, before), b"\0", rest])
            entries[entry_key] = b""
            growth_bytes -= len(entry_key) + ENTRY.size
        if new and after:
            fields = [*map(_encode, encoders, after)]
            entry_key = b"".join([head, tag, *fields, b"\0", rest])
            entries[entry_key] = ENTRY.pack(new[0], key[SPACE_BYTES:ENGINE_HEAD_BYTES], len(rest), MISFIT in fields)
            growth_bytes += len(entry_key) + ENTRY.size
        return growth_bytes

    def key_ranges(self, heads: Iterable[bytes], start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ranges of indexed keys between two values of ``built_to``. ``heads`` are the group's partitions."""
        space = self.head[:SPACE_BYTES]
        for head in heads:
            first = head + self.definition.prefix
            if (low := max(first, space + start)) < (high := min(first + AFTER_ALL, space + end)):
                yield low, high


class Marker(dict[bytes, Index]):
    """The indexes of one keyspace in one Raft group, by their heads. It is never changed."""

    @cached_property
    def _lookup(self) -> tuple[list[Index], PrefixTable]:
        return [*self.values()], prefix_table(self.definitions)

    @cached_property
    def definitions(self) -> tuple[str, ...]:
        return tuple(index.definition.text for index in self.values())

    @cached_property
    def incomplete(self) -> list[Index]:
        return [index for index in self.values() if index.built_to != COMPLETE]

    def affected(self, space: bytes, keys: Iterable[bytes]) -> dict[bytes, list[Index]]:
        """Map each engine key that has entries to its indexes. It must have their prefix, and precede ``built_to``."""
        (indexes, table), found = self._lookup, dict[bytes, list[Index]]()
        for key in keys:
            if key.startswith(space):
                for number in table.numbers(key):
                    if key[SPACE_BYTES:] < (index := indexes[number]).built_to:
                        found.setdefault(key, []).append(index)
        return found


def marker_key(space: int, group_id: int) -> bytes:
    return space.to_bytes(SPACE_BYTES) + (group_id | _HIDDEN).to_bytes(2) + b"\xff\xff"


def index_head(key: bytes, number: int) -> bytes:
    """Return the head of the index with this number in the marker at ``key``."""
    return key + number.to_bytes(_NUMBER_BYTES)


def read_marker(key: bytes, record: bytes | None) -> Marker:
    rows: list[tuple[int, str, str]] = json.loads(record[REVISION_BYTES:]) if record else []
    indexes = (Index(index_head(key, number), definition_of(text), bytes.fromhex(end)) for number, text, end in rows)
    return Marker((index.head, index) for index in indexes)


def encode_marker(indexes: Iterable[Index]) -> bytes | None:
    """Return the value of a marker, or None if it lists nothing and must be deleted."""
    rows = [(index.number, index.definition.text, index.built_to.hex()) for index in indexes]
    return json.dumps(rows, separators=(",", ":")).encode() if rows else None


def read_size(record: bytes | None) -> int:
    return int.from_bytes(record or b"", "little")


def encode_size(size_bytes: int) -> bytes:
    """Return the record of an index's size. It is deleted at 0, so that it depends only on the entries."""
    return size_bytes.to_bytes(8, "little") if size_bytes else b""


def contents(record: bytes | None) -> Contents | None:
    """Return the contents of a record, or None if its key is absent."""
    if not record:
        return None
    if record[REVISION_BYTES - 1] < 0x80:
        return NO_EXPIRY, parse(record[REVISION_BYTES:])
    return record[REVISION_BYTES : 2 * REVISION_BYTES], parse(record[2 * REVISION_BYTES :])
