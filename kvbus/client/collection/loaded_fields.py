"""The indexed fields of a record as its collection loads them, compared with those that the nodes have indexed.

The nodes see only the stored JSON. A validator, a default factory or the spelling of another program can give the
loaded record other values, and a query for those would miss it.
"""

from typing import NamedTuple

from kvbus.client.api.modify import Absent
from kvbus.client.api.scan import Columns
from kvbus.client.collection.keys import Key
from kvbus.client.collection.view import View
from kvbus.client.failures import InvalidValue
from kvbus.client.values.index_fields import encoded_value, loaded_value
from kvbus.client.values.unknown_fields import discard_path
from kvbus.core.indexes.definition import Definition
from kvbus.core.indexes.encoding import MISFIT, parse


class Differing(NamedTuple):
    """A record, and the name of a field that loads with another value than is stored."""

    key: Key
    field: str


class LoadedFields[T]:
    """Compares the records of one collection for one index."""

    def __init__(self, view: View[T], definition: Definition) -> None:
        self._view, self._definition = view, definition

    def differing(self, page: Columns) -> list[Differing]:
        """Return the collection's records on a scan's page that load differently."""
        rows = zip(self._view.keys.decode_all(page.keys), page.single_values() or (), strict=True)
        return [
            Differing(key, name)
            for key, stored in rows
            if key is not None and (name := self._differing_field(stored)) is not None
        ]

    def is_misfit(self, stored: bytes) -> bool:
        """Return whether a query for the values of the loaded record can miss it."""
        return MISFIT in self._indexed(stored) or self._differing_field(stored) is not None

    def rewritten(self, key: Key, values: list[bytes]) -> bytes:
        """Return the JSON of the loaded record. This is a function for the client's ``modify``.

        Raises:
            Absent: The record has been deleted or corrected meanwhile.
            InvalidValue: The record cannot be stored, or would still load differently.
        """
        if not values or self._differing_field(values[0]) is None:
            raise Absent
        record, olds = self._view.decode_for_change(key, values)
        assert record is not None, "None has no fields that could differ"
        # ``modify`` would keep an alias beside its field, and the stored value of a derived field.
        for field in self._definition.fields:
            discard_path(olds, [level.names for level in field.path])
        stored = self._view.encode(key, record, olds)
        if (name := self._differing_field(stored)) is not None:
            raise InvalidValue(
                key,
                f"the record was not rewritten, because its field {name} would still load with another value than it "
                "is indexed by; correct or delete the record, or index a field that keeps its value when it is loaded",
            )
        return stored

    def _indexed(self, stored: bytes) -> list[bytes]:
        values = self._definition.values(parse(stored))
        return [encode(value) for encode, value in zip(self._definition.encoders, values, strict=True)]

    def _differing_field(self, stored: bytes) -> str | None:
        try:
            record = self._view.codec.decode(None, stored)
        except InvalidValue:
            # No query can miss the values of a record that does not load.
            return None
        for field, encoded in zip(self._definition.fields, self._indexed(stored), strict=True):
            if record is not None and encoded_value(field, loaded_value(field, record)) != encoded:
                return field.name
        return None
