"""Removal of expired records that nobody asks for: their group's leader looks for them, a few records at a time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from math import inf

from kvbus.core.keyspace import AFTER_KEYS
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Engine
from kvbus_modes.cp.raft.entries import expiry_of

_RECORDS = 200
"""Read in one turn."""


class Expiry:
    """``heads`` returns the key prefixes of a group's records; ``on_corrupt`` receives a group that is unreadable."""

    def __init__(
        self, engine: Engine, heads: Callable[[int], Sequence[bytes]], on_corrupt: Callable[[int], object]
    ) -> None:
        self._engine, self._heads, self._on_corrupt = engine, heads, on_corrupt
        # When the next record of a group that is led here expires (ms since 1970); absent: not looked at yet.
        self._next: dict[int, float] = {}
        # What is being looked through: the group, and where in each keyspace to go on.
        self._group = 0
        self._starts: list[bytes] = []

    @property
    def is_looking(self) -> bool:
        """Whether a look has more records to go through."""
        return bool(self._starts)

    def note(self, group: int, expires_at_ms: float) -> None:
        """Take note of a record that expires."""
        if group in self._next:
            self._next[group] = min(self._next[group], expires_at_ms)

    def look(self, led: Sequence[int], wall_ms: int) -> tuple[int, list[bytes]]:
        """Go on through the groups in ``led`` that may have expired records; return one of them, and its keys."""
        self._next = {each: self._next[each] for each in led if each in self._next}
        if not self._starts or self._group not in self._next:
            due = next((each for each in led if self._next.get(each, 0) <= wall_ms), None)
            if due is None:
                self._starts = []
                return 0, []
            self._group, self._starts, self._next[due] = due, list(self._heads(due)), inf
        group, found = self._group, list[bytes]()
        start = self._starts[0]
        head = next(each for each in self._heads(group) if start.startswith(each))
        try:
            # The receipts of increments follow the user keys, and must outlive the TTL of their counters.
            records = list(islice(self._engine.scan(start, head + AFTER_KEYS), _RECORDS))
        except CorruptionError:
            # What has expired there is left to the next leader.
            self._on_corrupt(group)
            records = []
        for key, record in records:
            if not record:
                # A power cut has interrupted a delete.
                found.append(key)
            elif expiry := expiry_of(record):
                # Of those that have expired, too: the next look tells whether they are gone.
                self.note(group, expiry)
                if expiry <= wall_ms:
                    found.append(key)
        if len(records) == _RECORDS:
            self._starts[0] = records[-1][0] + b"\0"
        else:
            del self._starts[0]
        return group, found
