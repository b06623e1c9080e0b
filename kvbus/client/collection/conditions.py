"""The conditions of an index's query, which the client applies again to the records that it has loaded."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from kvbus.client.collection.time_zones import has_zone
from kvbus.client.values.index_fields import encoded_value, loaded_value, plain_value
from kvbus.core.indexes.definition import Field
from kvbus.core.indexes.encoding import AFTER_VALUES, VALUE


class Conditions:
    """Requires the values ``equal`` in the first fields, and the next field to lie between ``start`` and ``end``.

    Python's operators decide most records quickly. The encoding of the index decides the others, because a query may
    give a time or a number as text, for example. It takes a time without a zone for UTC.
    """

    def __init__(self, fields: Sequence[Field], equal: Sequence[object], start: object, end: object) -> None:
        self._fields, self._equal = fields, [*zip(fields, map(plain_value, equal), strict=False)]
        self._start, self._end = plain_value(start), plain_value(end)
        self._bounded = None if start is None and end is None else fields[len(equal)]

    def times(self) -> list[tuple[int, bool]]:
        """Return the number of each field with a time whose zone must fit the records, and whether the time has one."""
        values = [(at, value) for at, (_, value) in enumerate(self._equal)]
        values += [(len(self._equal), bound) for bound in (self._start, self._end) if bound is not None]
        return [(at, zone) for at, value in values if (zone := has_zone(self._fields[at], value)) is not None]

    def are_met_by(self, record: object) -> bool:
        """Return whether a loaded record matches."""
        for field, wanted in self._equal:
            value = loaded_value(field, record)
            if value != wanted and encoded_value(field, value) != encoded_value(field, wanted):
                return False
        return self._bounded is None or self._is_within(self._bounded, loaded_value(self._bounded, record))

    def _is_within(self, field: Field, value: Any) -> bool:
        start, end = self._start, self._end
        with suppress(TypeError, ArithmeticError):
            if (start is None or start <= value) and (end is None or value < end):
                return True
        low = VALUE if start is None else encoded_value(field, start)
        return low <= encoded_value(field, value) < (AFTER_VALUES if end is None else encoded_value(field, end))
