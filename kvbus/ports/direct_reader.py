"""The interface through which a built-in mode answers direct gets. Source: PROTOCOL.md, "Direct gets"."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from kvbus.core.keyspace import Keyspace
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import NodeIndex, NodeMask

MAX_RECORD_BYTES = 32 << 10
"""Larger records are declined, because a client would mistake their transfer time for a late response."""


class LocalRead(NamedTuple):
    """A replica's result. It is the result of the get if all replicas of the quorum report the same ``stamp``.

    Attributes:
        ttls_ms: The remaining TTL of each value, or None for a value without one. It may be empty if none has one.
    """

    stamp: bytes | int
    values: list[bytes]
    token: bytes | int
    ttls_ms: Sequence[int | None] = ()


class Redirect(NamedTuple):
    """The answer of a replica that was asked for the value, but follows another leader."""

    leader: NodeIndex


class DirectReader(Protocol):
    """The part of a built-in mode that answers direct gets. It never waits and never asks another node."""

    def quorum_size(self, keyspace: Keyspace, dc: str) -> int:
        """Return the number of replicas that a get needs if a node in ``dc`` returns the value."""
        ...

    def stamp(self, engine_key: bytes, out: Effects) -> bytes | int | None:
        """Return the local replica's stamp, or None if the replica does not count towards a read quorum now."""
        ...

    def read(
        self, keyspace: Keyspace, engine_key: bytes, quorum: NodeMask, tick: Tick, out: Effects
    ) -> LocalRead | Redirect | None:
        """Read the local replica. Return None if the get needs a coordinator, or if ``quorum`` is too small."""
        ...
