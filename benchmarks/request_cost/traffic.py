"""Counters of the bytes that the nodes hash, send to each other and write to their files."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import google_crc32c
import mmh3


@dataclass(slots=True)
class Traffic:
    """The bytes since the last reset. ``hashed`` covers the hashes of records and the checksums of files."""

    hashed: int = 0
    sent: int = 0
    written: int = 0

    def install(self) -> None:
        """Wrap the functions that do this work. kvbus binds the compiled ones when it is imported."""
        for name in ("mmh3_x64_128_digest", "mmh3_x64_128_uintdigest"):
            self._count(mmh3, name, "hashed", 0)
        self._count(google_crc32c, "extend", "hashed", 1)
        self._count(os, "pwrite", "written", 1)
        from kvbus.runtime.transport.peer_port import PeerPort

        self._count(PeerPort, "send", "sent", 2, _frame_bytes)

    def reset(self) -> None:
        self.hashed = self.sent = self.written = 0

    def _count(
        self, owner: object, name: str, counter: str, position: int, size_of: Callable[[Any], int] = len
    ) -> None:
        """Add the size of the argument at ``position`` to ``counter`` in each call of a function."""
        function = getattr(owner, name)

        def counting(*arguments: Any) -> Any:
            setattr(self, counter, getattr(self, counter) + size_of(arguments[position]))
            return function(*arguments)

        patch.object(owner, name, counting).start()


def _frame_bytes(frames: Sequence[bytes]) -> int:
    return sum(map(len, frames))
