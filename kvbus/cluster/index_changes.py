"""The fields ``add_index`` and ``drop_index`` of ``admin.keyspace``.

They are evaluated against the document that Paxos changes, so two programs that each add an index get both.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from kvbus.core.indexes.definition import definition_of
from kvbus.core.indexes.setting import MAX_INDEXES, find_index_conflict
from kvbus.core.keyspace import Keyspace
from kvbus.errors import BadRequest, Unsupported


def changes_indexes(fields: Mapping[str, object]) -> bool:
    return "add_index" in fields or "drop_index" in fields


def with_index_changes(
    keyspace: Keyspace, current: Sequence[str], fields: Mapping[str, object], *, partitions: int
) -> Keyspace:
    """Return ``keyspace`` with the indexes ``current`` after the request's changes, which are idempotent.

    Raises:
        ClientError: The request is invalid, or a keyspace with these settings cannot have the indexes.
    """
    added, dropped = fields.get("add_index", ""), fields.get("drop_index", "")
    if type(added) is not str or type(dropped) is not str:
        raise BadRequest("add_index must be a definition as text, and drop_index the id of an index")
    indexes = [text for text in current if definition_of(text).id != dropped]
    if "add_index" in fields and (text := definition_of(added).text) not in indexes:
        indexes.append(text)
    if len(indexes) > MAX_INDEXES:
        raise BadRequest(f"a keyspace may have {MAX_INDEXES} indexes; first remove one with kvbus index drop")
    conflict = find_index_conflict(
        keyspace.mode, is_typed=keyspace.typed, quota_bytes=keyspace.quota_bytes, partitions=partitions
    )
    if indexes and conflict:
        raise Unsupported(conflict)
    return replace(keyspace, indexes=tuple(indexes))
