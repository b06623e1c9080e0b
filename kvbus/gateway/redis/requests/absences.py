"""Notices that a missing key has existed since ``WATCH``.

A missing key has the revision 0, which it gets again when it has been created and deleted. A client could thus read a
value after ``WATCH``, and commit a transaction that depends on that value after its deletion. The store therefore
reports each key that it has found or written, for any of its connections, and ``EXEC`` then fails. It cannot notice a
key that only other clients of the cluster have used.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakValueDictionary


@dataclass(slots=True, weakref_slot=True)
class Absence:
    """A period in which a watched key has not been seen."""

    has_ended: bool = False


class Absences:
    """The current absence of each watched key. It is forgotten when no transaction refers to it any more."""

    def __init__(self) -> None:
        self._by_key: WeakValueDictionary[bytes, Absence] = WeakValueDictionary()

    def begin(self, key: bytes) -> Absence:
        return self._by_key.setdefault(key, Absence())

    def end(self, existing_keys: Iterable[bytes]) -> None:
        """Record that keys exist. The iterable is consumed only while a missing key is watched."""
        if self._by_key:
            for key in existing_keys:
                if (absence := self._by_key.pop(key, None)) is not None:
                    absence.has_ended = True
