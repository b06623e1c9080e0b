"""Records from JSON documents, such as a MongoDB export, in which one field holds the key."""

from collections.abc import Mapping
from typing import cast

from kvbus.transfer.records import BadRecord, Record, key_of, normalise_name, version_of

_MONGODB_IDS = ("$oid", "$uuid", "$numberInt", "$numberLong")
"""The wrappers of identifiers in MongoDB's Extended JSON."""
_SHOWN_FIELDS = 10


def record_of_document(decoded: object, key_field: str, value_field: str | None) -> Record:
    """Return the record of a document. Without ``value_field``, the value is the whole document.

    Raises:
        BadRecord: A field is missing, or the key is neither text nor a number.
    """
    if not isinstance(decoded, dict):
        raise BadRecord(f"write an object with the field {key_field!r}")
    document = cast("Mapping[str, object]", decoded)
    key = _field(document, key_field, "--key")
    if isinstance(key, dict) and len(wrapper := cast("Mapping[str, object]", key)) == 1:
        key = next((wrapper[name] for name in _MONGODB_IDS if name in wrapper), None)
    # The decoder returns a number as its text.
    if not isinstance(key, str):
        raise BadRecord(f"the field {key_field!r} must be text or a number; select another field with --key")
    value = document if value_field is None else _field(document, value_field, "--value")
    return Record(key_of(str(key)), (version_of(value),))


def _field(document: Mapping[str, object], wanted: str, option: str) -> object:
    if wanted in document:
        return document[wanted]
    similar = [name for name in document if normalise_name(name) == normalise_name(wanted)]
    if len(similar) != 1:
        names = ", ".join(list(document)[:_SHOWN_FIELDS])[:200]
        raise BadRecord(f"there is no field {wanted!r}; use {option} to select one of: {names}")
    return document[similar[0]]
