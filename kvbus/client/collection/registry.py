"""The state that the collections and queues of one client share."""

from bisect import bisect_left, insort

_MAX_PREFIXES = 4096
"""A program may create a collection for each tenant. The first ones show its scheme, so later ones are only checked."""


class Registry:
    """The prefixes of one client's collections and queues."""

    def __init__(self) -> None:
        # Pairs of a keyspace and a prefix, in sorted order. No prefix begins with an exclusive one, so the neighbours
        # of a new prefix are the only ones that can nest with it.
        self._prefixes: list[tuple[str, str]] = []
        self._exclusive: set[tuple[str, str]] = set()
        self._queues: set[tuple[str, str]] = set()

    def add(self, keyspace: str, prefix: str, *, hash_tag: bool, owns_prefix: bool, is_queue: bool = False) -> None:
        """Record a collection, or raise ``ValueError`` if it and an earlier one would share keys by accident."""
        new, is_exclusive = (keyspace, prefix), bool(prefix) and not (hash_tag or owns_prefix)
        at = bisect_left(self._prefixes, new)
        is_known = new in self._prefixes[at : at + 1]
        if is_known and is_queue != (new in self._queues):
            raise ValueError(f"a queue and a collection cannot share the prefix {prefix!r}; give each its own")
        if at and (before := self._prefixes[at - 1]) in self._exclusive:
            _refuse_nesting(before, new)
        if is_exclusive and at + is_known < len(self._prefixes):
            _refuse_nesting(new, self._prefixes[at + is_known])
        if not is_known:
            if len(self._prefixes) >= _MAX_PREFIXES:
                return
            insort(self._prefixes, new)
        if is_queue:
            self._queues.add(new)
        elif is_exclusive:
            self._exclusive.add(new)
        elif owns_prefix:
            # A notebook follows the error's advice with the same client.
            self._exclusive.discard(new)


def _refuse_nesting(outer: tuple[str, str], inner: tuple[str, str]) -> None:
    if outer[0] == inner[0] and inner[1].startswith(outer[1]):
        raise ValueError(
            f"the collection {outer[1]!r} would list, overwrite and clear the keys of this client's collection "
            f"{inner[1]!r}; choose prefixes that do not nest and open a new client, or pass owns_prefix=True to the "
            f"collection {outer[1]!r} if it is meant to include those keys"
        )
