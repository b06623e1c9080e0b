"""The keyspace setting ``indexes``, which lists the definitions, and the state that a mode reports for each index."""

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol, TypeGuard, cast, runtime_checkable

from kvbus.core.indexes.definition import Definition, definition_of
from kvbus.core.keyspace import ALL_PARTITIONS, Keyspace
from kvbus.errors import BadRequest

INDEXES = "indexes"
"""The name of the setting and of its feature."""
MANY_INDEXES = "many_indexes"
"""The feature of a keyspace that has more than ``FEW_INDEXES``, which is the limit of version 0.12.0."""
FEW_INDEXES, MAX_INDEXES = 16, 64
NEEDS_CP = "only a CP keyspace that is not typed can have indexes; use one from kvbus keyspace add NAME --mode cp"


class IndexState(NamedTuple):
    """The uncompressed size of an index's entries on one node, and how much of it that node's replicas have built."""

    size_bytes: int
    built_percent: int


@runtime_checkable
class KeepsIndexes(Protocol):
    """A mode that supports ``indexes``."""

    def index_states(self) -> dict[tuple[str, str], IndexState]:
        """Return the state of each index, by the name of its keyspace and its id."""
        ...

    def index_ranges(self, keyspace: Keyspace, partition: int) -> list[tuple[bytes, bytes]]:
        """Return the ranges of engine keys with the index records that count as part of a local ``partition``.

        Raises:
            CorruptionError: The list of indexes is corrupt.
        """
        ...


def definitions_of(keyspace: Keyspace) -> Mapping[str, Definition]:
    """Return the definitions of a keyspace's indexes by their ids."""
    return _by_id(keyspace.indexes)


@lru_cache
def _by_id(texts: tuple[str, ...]) -> Mapping[str, Definition]:
    return {each.id: each for each in map(definition_of, texts)}


def are_definitions(value: object) -> TypeGuard[list[str]]:
    """Return whether a value from a document or a backup is a list of definitions that this version understands."""
    try:
        return type(value) is list and all(
            type(each) is str and definition_of(each).text == each for each in cast("list[object]", value)
        )
    except BadRequest:
        return False


def find_index_conflict(mode: str, *, is_typed: bool, quota_bytes: int, partitions: int) -> str | None:
    """Describe why such a keyspace cannot have an index and what to do instead, or return None."""
    if mode != "cp" or is_typed:
        kind = "is typed" if is_typed else f"has mode {mode}"
        return f"this keyspace {kind}, and {NEEDS_CP}"
    if quota_bytes:
        return (
            "a keyspace cannot have both indexes and a quota, because a quota does not count their entries; do without "
            "one of them"
        )
    if partitions == ALL_PARTITIONS:
        return f"a cluster with {ALL_PARTITIONS:,} partitions cannot have indexes; use a cluster with fewer"
    return None
