"""The operators ``[]`` and ``in``, which only a blocking collection has."""

from abc import abstractmethod

from kvbus.client.collection.keys import Key
from kvbus.client.collection.view import Entry, View
from kvbus.client.sync.operations import Operations


class Subscripts[T]:
    _client: Operations
    _view: View[T]

    @abstractmethod
    def entry(self, key: Key) -> Entry[T] | None: ...

    # ``dict(collection)`` needs this method, because ``dict`` treats any object that has ``keys`` as a mapping.
    def __getitem__(self, key: Key) -> T:
        """Return the value of ``key``, or raise ``KeyError``."""
        if (entry := self.entry(key)) is None:
            raise KeyError(key)
        return entry.value

    def __contains__(self, key: Key) -> bool:
        """Return whether ``key`` exists."""
        return self._client.exists(self._view.keys.encode(key), keyspace=self._view.keyspace)
