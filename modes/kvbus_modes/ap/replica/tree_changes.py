"""What has changed in partitions since their hash trees were last up to date.

A write only leaves a note of the record that it replaces: to hash it waits for the next comparison, and a key that is
written often is hashed once. Invariant: of every key that a tree has ``reached`` it counts the record that is noted,
and what is stored where none is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, repeat
from operator import itemgetter

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES
from kvbus.core.merkle import Tree

_NOTE_BYTES = 200
"""What a note takes in memory beside the record."""
_MOST_NOTED_BYTES = 16 << 20
"""How much memory the notes may keep; beyond that partitions are read anew."""
_MOST_LISTED_KEYS = 4096
"""Of one partition that moves; where more are written, its copies are compared instead."""
_head_of = itemgetter(slice(ENGINE_HEAD_BYTES))


class FollowedTree:
    """The tree of one partition, whose reading began at ``begun_at`` and has come to the key ``reached``."""

    __slots__ = ("begun_at", "end", "reached", "tree")

    def __init__(self, head: bytes, begun_at: float) -> None:
        self.begun_at = begun_at
        self.reached, self.end = head, head + AFTER_ALL
        self.tree = Tree()


class Changes:
    """The partitions of this node's copy that were written, by the head of their engine keys."""

    def __init__(self) -> None:
        # Those that were written since somebody last looked.
        self.written: set[bytes] = set()
        # Those that have a tree, the one that was begun first in front.
        self.followed: dict[bytes, FollowedTree] = {}
        self.watched: dict[bytes, set[bytes]] = {}
        # Of partitions that another node copies: a name that no other list has, and the keys written since it began.
        self.listed: dict[bytes, tuple[bytes, set[bytes]]] = {}
        # Scans that were left in the middle of partitions which have not changed since, and where each goes on.
        self.cursors: dict[bytes, tuple[bytes, Iterator[tuple[bytes, bytes]]]] = {}
        self.noted: dict[bytes, bytes | None] = {}
        # Not less than what they take: a key that is written again counts again.
        self._noted_bytes = 0

    def watch(self, head: bytes) -> set[bytes]:
        """Return a set that the keys of this partition are added to as they are written, until ``watched`` loses it."""
        found = self.watched[head] = set[bytes]()
        return found

    def note(self, keys: Sequence[bytes], present: Sequence[bytes | None]) -> None:
        """Take note of the records that are ``present`` at ``keys`` and about to be replaced."""
        self._change(keys)
        if self.watched:
            for key in keys:
                self.watched.get(_head_of(key), set()).add(key)
        if self.listed:
            self._list(keys)
        if self.followed:
            deque(map(self.noted.setdefault, keys, present), 0)
            self._noted_bytes += sum(map(len, filter(None, present))) + _NOTE_BYTES * len(keys)
            if self._noted_bytes > _MOST_NOTED_BYTES:
                self._make_room()

    def _list(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if (found := self.listed.get(_head_of(key))) is not None:
                found[1].add(key)
                if len(found[1]) > _MOST_LISTED_KEYS:
                    del self.listed[_head_of(key)]

    def remove(self, records: Mapping[bytes, bytes]) -> None:
        """Take purged ``records`` out of the Merkle trees at once, because no scan would find their keys later."""
        self._change(records)
        for key, record in records.items():
            counted = self.noted.pop(key, record)
            if self._is_counted(key):
                self.followed[_head_of(key)].tree.replace(key, counted, None)

    def _change(self, keys: Iterable[bytes]) -> None:
        heads = set(map(_head_of, keys))
        self.written |= heads
        if self.cursors:
            self.cursors = {head: cursor for head, cursor in self.cursors.items() if head not in heads}

    def drop(self, keys: Iterable[bytes]) -> None:
        """Let go of the notes of keys that a tree reaches now: it counts what is stored there."""
        if self.noted:
            deque(map(self.noted.pop, keys, repeat(None)), 0)

    def take(self, count: int) -> dict[bytes, bytes | None]:
        """Take out the oldest notes, at most ``count``, and return those that trees count."""
        taken = {key: self.noted.pop(key) for key in list(islice(self.noted, count))}
        if not self.noted:
            self._noted_bytes = 0
        return {key: record for key, record in taken.items() if self._is_counted(key)}

    def forget(self, head: bytes) -> None:
        """Let go of a partition's tree: the next one that is wanted is read anew."""
        self.followed.pop(head, None)

    def forget_all(self) -> None:
        """Let go of all trees."""
        self.followed.clear()
        self.noted.clear()
        self.cursors.clear()
        self._noted_bytes = 0

    def _is_counted(self, key: bytes) -> bool:
        partition = self.followed.get(_head_of(key))
        return partition is not None and key < partition.reached

    def _make_room(self) -> None:
        """Let go of notes that no tree needs; if that is too little, of trees, of those that are being read last."""
        being_read = {head: each for head, each in self.followed.items() if each.reached < each.end}
        for kept in (self.followed, being_read, {}):
            self.followed = kept
            self.noted = {key: record for key, record in self.noted.items() if self._is_counted(key)}
            self._noted_bytes = sum(map(len, filter(None, self.noted.values()))) + _NOTE_BYTES * len(self.noted)
            if self._noted_bytes <= _MOST_NOTED_BYTES // 2:
                return
