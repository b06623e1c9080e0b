"""The prefixes of the collections that one client has opened.

The keys of the collection ``order_lines`` are also valid keys of the collection ``order``. Nothing in the store tells
them apart, so only a client that has opened both can warn before ``clear`` deletes them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from kvbus.client.caller_warnings import warn_caller

_MAX_PREFIXES = 1024
"""An application may open a collection for each of its users, so only the latest prefixes are kept."""


class OpenedPrefixes:
    """The latest prefixes. Any thread may call the methods."""

    def __init__(self) -> None:
        self._opened = OrderedDict[tuple[str, str], None]()

    def add(self, keyspace: str, prefix: str) -> None:
        self._opened[keyspace, prefix] = None
        if len(self._opened) > _MAX_PREFIXES:
            self._opened.popitem(last=False)

    def warn_if_foreign(self, keyspace: str, prefix: str, keys: Sequence[bytes]) -> None:
        """Warn if one of the stored ``keys`` of the collection ``prefix`` belongs to a longer prefix."""
        for other_keyspace, other in [*self._opened]:
            is_inside = other_keyspace == keyspace and other != prefix and other.startswith(prefix)
            if is_inside and any(key.startswith(other.encode()) for key in keys):
                warn_caller(
                    f"clear() on the collection {prefix!r} also deletes keys of the collection {other!r}; choose "
                    "prefixes of which none begins with another, such as 'order/' and 'order_lines/'"
                )
