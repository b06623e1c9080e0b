"""Compares the times in a query with an index's records, for the rule of :mod:`kvbus.client.collection.time_zones`.

The results of the query are not enough. A count has none, and a bound that is off by some hours may match no record.
"""

from contextlib import suppress

from kvbus.client.collection.index_queries import Query
from kvbus.client.collection.keys import Key
from kvbus.client.collection.time_zones import require_comparable
from kvbus.client.collection.view import View
from kvbus.client.failures import InvalidValue
from kvbus.client.layers.stored_index import AsyncStoredIndex
from kvbus.client.values.index_fields import loaded_value

_EARLIEST = '"0001-01-01T00:00+23:59"'
_SAMPLE_KEYS = 8
_MAX_SCOPES = 4096


class AsyncZoneCheck[T]:
    """Reads the records with the earliest and the latest time, until it has seen that a field fits a form of time."""

    def __init__(self, stored: AsyncStoredIndex, view: View[T]) -> None:
        self._stored, self._view = stored, view
        # The number of each such field, and for times without a zone, the records that have none. A time with a zone
        # fits the whole index, because the records without one then count as UTC.
        self._fitting = set[tuple[object, ...]]()

    async def run(self, query: Query) -> None:
        """Raise ``TypeError`` if a time in the query has a zone and the records have none, or the reverse."""
        for at, zone in query.conditions.times():
            scope = (at,) if zone else (at, query.arguments["prefix"], *query.arguments["equal"][:at])
            if scope in self._fitting:
                continue
            field = self._stored.definition.fields[at]
            records = await self._first(query, at, reverse=False) | await self._first(query, at, reverse=True)
            require_comparable(field, zone, {key: loaded_value(field, record) for key, record in records.items()})
            if len(self._fitting) == _MAX_SCOPES:
                self._fitting.clear()
            if records:
                self._fitting.add(scope)

    async def _first(self, query: Query, at: int, *, reverse: bool) -> dict[Key, T]:
        """Return the first valid record with a time in the field ``at`` that the earlier fields select, if any."""
        arguments, cursor = query.arguments.copy(), None
        arguments.update(equal=arguments["equal"][:at], start=_EARLIEST, end=None, reverse=reverse)
        while True:
            page = await self._stored.page(**arguments, limit=_SAMPLE_KEYS, cursor=cursor)
            for key, stored in zip(self._view.keys.decode_all(page.keys), page.values, strict=True):
                if key is not None:
                    with suppress(InvalidValue):
                        return {key: self._view.codec.decode(key, stored)}
            if (cursor := page.cursor) is None:
                return {}
