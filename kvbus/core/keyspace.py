"""A keyspace: its name, its consistency mode and its quorum sizes."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from struct import pack

import mmh3

DEFAULT_KEYSPACE = "default"
"""The one that there is without any configuration, and that a request without ``ks`` means."""
ENGINE_HEAD_BYTES = 6
AFTER_ALL = b"\xff" * 1025
"""Sorts after every rest of a user key: those have at most 1024 bytes."""
AFTER_KEYS = AFTER_ALL[:-1] + b"\0"
"""Sorts after the rest of every user key as well, and in front of ``AFTER_ALL``: a mode's own records lie between."""
BEHIND_ALL = AFTER_ALL
"""The name under which plug-ins may know it."""


def partition_of_key(engine_key: bytes) -> int:
    """Return the partition in an engine key's head."""
    return engine_key[4] << 8 | engine_key[5]


def space_of(name: str) -> int:
    """Return the keyspace's number in engine keys: the top 32 bits of MurmurHash3_x64_128 of its name.

    A hash and not a counter, so that nodes agree without a catalogue; the configuration refuses two names with one
    number.
    """
    return mmh3.hash64(name.encode(), 0, True, signed=False)[0] >> 32


@dataclass(frozen=True, kw_only=True, slots=True)
class Keyspace:
    """One keyspace as every node sees it.

    ``r`` and ``w`` are numbers of replicas or levels, such as "local_quorum", and targets: a side that cannot meet them
    still answers, and says ``degraded``; with ``availability = "quorum"`` they are demands. Of concurrent writes
    clients get all (``conflicts = "siblings"``) or the ``"newest"``.
    """

    name: str
    mode: str = "ap"
    n: int = 3
    r: int | str = 2
    w: int | str = 2
    availability: str = "always"
    conflicts: str = "siblings"
    space: int = field(init=False)
    hash_prefix: bytes = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "space", space_of(self.name))
        object.__setattr__(self, "hash_prefix", self.name.encode() + b"\x00")

    @property
    def preset(self) -> str:
        """Name the balance between reads and writes that ``n``, ``r`` and ``w`` strike."""
        if isinstance(self.r, str) or isinstance(self.w, str):
            return f"R={self.r},W={self.w}"
        if self.n > 1 and self.r == 1 and self.w == self.n:
            return "R=1,W=N"
        if self.n > 1 and self.r == self.n and self.w == 1:
            return "R=N,W=1"
        return "R+W>N" if self.r + self.w > self.n else "R+W≤N"

    def with_copies(self, copies: int) -> Keyspace:
        """Return it as it is where each key has that many copies: no more of them can be asked for."""
        r, w = (min(size, copies) if isinstance(size, int) else size for size in (self.r, self.w))
        return replace(self, n=copies, r=r, w=w)

    def engine_head(self, partition: int) -> bytes:
        """Return the bytes that every engine key of this keyspace's ``partition`` starts with."""
        return pack(">IH", self.space, partition)


def after_partition(head: bytes) -> bytes:
    """Return the next partition's head. Ranges that end there leave no gaps, so an engine can drop whole tables."""
    return (int.from_bytes(head, "big") + 1).to_bytes(len(head), "big")
