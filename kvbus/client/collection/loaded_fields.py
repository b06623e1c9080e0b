"""The indexed fields of a record as its collection loads them, compared with those that the nodes have indexed.

The nodes see only the stored JSON. A validator, a default factory or the spelling of another program can give the
loaded record other values, and a query for those would miss it.
"""

from collections.abc import Iterator
from typing import NamedTuple

from kvbus.client.api.modify import Absent
from kvbus.client.api.scan import Columns
from kvbus.client.collection.keys import Key
from kvbus.client.collection.view import View
from kvbus.client.failures import InvalidValue
from kvbus.client.values.index_fields import encoded_value, json_of_kind, loaded_value
from kvbus.client.values.json_members import Path, member, with_member
from kvbus.core.indexes.definition import Definition, Field
from kvbus.core.indexes.encoding import INVALID, MISFIT, parse, utf8

_QUOTED_CHARACTERS = 80


class Differing(NamedTuple):
    """A record with its stored JSON, and one of its fields with the other value that it loads as."""

    key: Key
    stored: bytes
    field: Field
    loaded: object

    def describe(self) -> str:
        """Return a clause for an error."""
        stored = "is stored in JSON that the nodes cannot read"
        if parse(self.stored) is not INVALID:
            text = member(self.stored.decode(), _path(self.field))
            stored = "is not stored" if text is None else f"is stored as {_shortened(text)}"
        return f"the field {self.field.name} {stored} but loads as {_shortened(repr(self.loaded))}"


class LoadedFields[T]:
    """Compares the records of one collection for one index."""

    def __init__(self, view: View[T], definition: Definition) -> None:
        self._view, self._definition = view, definition

    def differing(self, page: Columns) -> list[Differing]:
        """Return the collection's records on a scan's page that load differently."""
        rows = zip(self._view.keys.decode_all(page.keys), page.single_values() or (), strict=True)
        return [
            Differing(key, stored, *fields[0])
            for key, stored in rows
            if key is not None and (fields := self._differing_in(stored))
        ]

    def is_misfit(self, stored: bytes) -> bool:
        """Return whether a query for the values of the loaded record can miss it."""
        return MISFIT in self._indexed(stored) or bool(self._differing_in(stored))

    def rewritten(self, key: Key, values: list[bytes]) -> bytes:
        """Return the stored JSON with the loaded values in its indexed fields. This is a function for ``modify``.

        The JSON of the whole loaded record would lack its excluded fields and secrets, and the digits that it rounds.

        Raises:
            Absent: The record has been deleted or corrected meanwhile.
            InvalidValue: The result would load as another value, or would still load differently.
        """
        if not values or (record := self._load(stored := values[0])) is None:
            raise Absent
        if not (fields := self._differing_fields(stored, record)):
            raise Absent
        codec = self._view.codec
        for changed in self._candidates(stored, record, fields):
            if codec.loads_alike(record, stored, changed) and not self._differing_in(changed):
                return changed
        raise InvalidValue(
            key,
            f"{Differing(key, stored, *fields[0]).describe()}, and storing that value would change how the record "
            "loads or would not correct the index; put a corrected record, or index a field that keeps its value",
        )

    def _candidates(self, stored: bytes, record: T, fields: list[tuple[Field, object]]) -> Iterator[bytes]:
        def patched(template: bytes) -> bytes:
            text = stored.decode()
            for field, value in fields:
                if (value_json := json_of_kind(field.kind, value)) is not None:
                    text = with_member(text, _path(field), value_json, template.decode())
            return utf8(text)

        if parse(stored) is not INVALID:
            yield patched(b"{}")
            # A default factory may give the other fields of a missing object other values than their own defaults.
            yield patched(self._view.codec.draft(record))

    def _indexed(self, stored: bytes) -> list[bytes]:
        values = self._definition.values(parse(stored))
        return [encode(value) for encode, value in zip(self._definition.encoders, values, strict=True)]

    def _load(self, stored: bytes) -> T | None:
        try:
            return self._view.codec.decode(None, stored)
        except InvalidValue:
            # No query can miss the values of a record that does not load.
            return None

    def _differing_in(self, stored: bytes) -> list[tuple[Field, object]]:
        return [] if (record := self._load(stored)) is None else self._differing_fields(stored, record)

    def _differing_fields(self, stored: bytes, record: T) -> list[tuple[Field, object]]:
        """Return each field that has another value in ``record`` than in ``stored``, with the value in ``record``."""
        return [
            (field, value)
            for field, encoded in zip(self._definition.fields, self._indexed(stored), strict=True)
            if encoded_value(field, value := loaded_value(field, record)) != encoded
        ]


def _path(field: Field) -> Path:
    return [level.names for level in field.path]


def _shortened(text: str) -> str:
    return text if len(text) <= _QUOTED_CHARACTERS else f"{text[:_QUOTED_CHARACTERS]}..."
