"""The value of a key in a typed keyspace, and its encoding. Source: PEER_PROTOCOL.md, "Typed values".

Inside a node, every value of a typed keyspace has this encoding. The request parser adds the tag byte to a plain value
and the reply encoder removes it, so a client cannot forge a set or a map with a plain value.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from kvbus.core.columns import pack_column, pack_full_column, unpack_column, unpack_full_column
from kvbus.errors import WrongType

PLAIN = b"\x00"
COLLECTION = b"\x01"
_EMPTY_COLLECTION_BYTES = len(COLLECTION + pack_column([None]) + 3 * pack_full_column([]))

TypeName = Literal["none", "value", "set", "map", "mixed"]
_ADVICE: Mapping[TypeName, str] = {
    "value": "a plain value or a counter; use get, put or incr",
    "set": "a set; use members, add or remove",
    "map": "a map; use fields or set_fields",
    "mixed": "several types after concurrent writes; read it with any_type",
}


@dataclass(frozen=True, slots=True)
class TypedValue:
    """The content of a key in a typed keyspace. It is false if the key does not exist.

    A key normally has only one of the three parts. In an AP keyspace, concurrent writes of different types leave
    several.

    Attributes:
        value: The plain value, or a counter as decimal text.
        members: The members of a set.
        fields: The fields of a map.
    """

    value: bytes | None = None
    members: frozenset[bytes] = frozenset()
    fields: Mapping[bytes, bytes] = field(default_factory=dict[bytes, bytes])

    def __bool__(self) -> bool:
        return self.value is not None or bool(self.members or self.fields)

    @property
    def type(self) -> TypeName:
        """``"value"`` (which includes counters), ``"set"``, ``"map"``, ``"mixed"``, or ``"none"`` for an absent key."""
        if (self.value is not None) + bool(self.members) + bool(self.fields) > 1:
            return "mixed"
        return "set" if self.members else "map" if self.fields else "none" if self.value is None else "value"


ABSENT = TypedValue()


def wrong_type(actual: TypedValue) -> WrongType:
    """Return the error for an operation that does not apply to the existing value ``actual``."""
    return WrongType(f"the key holds {_ADVICE[actual.type]}, or delete the key first", details={"type": actual.type})


def encode_value(typed: TypedValue) -> bytes:
    """Return the canonical encoding, in which equal values have equal bytes."""
    if typed.value is not None and not typed.members and not typed.fields:
        return PLAIN + typed.value
    names = sorted(typed.fields)
    columns = (sorted(typed.members), names, [typed.fields[name] for name in names])
    return COLLECTION + pack_column([typed.value]) + b"".join(map(pack_full_column, columns))


def encoded_collection_bytes(typed: TypedValue) -> int:
    """Return the size of a set's or a map's encoding without its plain value. This is cheaper than encoding it."""
    columns = (typed.members, typed.fields, typed.fields.values())
    return _EMPTY_COLLECTION_BYTES + sum(4 * len(column) + sum(map(len, column)) for column in columns)


def decode_value(data: bytes) -> TypedValue:
    """Decode the result of :func:`encode_value`.

    Raises:
        ValueError: The bytes are not an encoded value.
    """
    if data.startswith(PLAIN):
        return TypedValue(data[1:])
    if not data.startswith(COLLECTION):
        raise ValueError(f"a typed value cannot start with {data[:1]!r}")
    (value,), end = unpack_column(data, 1)
    members, end = unpack_full_column(data, end)
    names, end = unpack_full_column(data, end)
    values, end = unpack_full_column(data, end)
    if end != len(data):
        raise ValueError(f"{len(data) - end} bytes follow a typed value")
    return TypedValue(value, frozenset(members), dict(zip(names, values, strict=True)))
