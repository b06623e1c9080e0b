"""Which nodes are near a client: those of the data centres that answer the quickest.

How long a node takes to answer a hello tells how far away it is. Of one that is busy, others in its data centre tell.
"""

from __future__ import annotations

from collections.abc import Mapping

_ALIKE_SECONDS = 0.005
"""Data centres that are no farther apart than that are as good as one."""


class Nearness:
    """``near`` has the addresses of the near nodes; nothing where all are, or as long as nothing is known."""

    def __init__(self) -> None:
        self.near: frozenset[str] = frozenset()
        self._seconds: dict[str, float] = {}
        self._dcs: Mapping[str, str] = {}

    def answered(self, address: str, seconds: float) -> None:
        """Take note of how long a node took to answer a hello."""
        self._seconds[address] = seconds
        self._judge()

    def follow(self, dcs: Mapping[str, str]) -> None:
        """Take over which data centre each address lies in."""
        self._dcs = dcs
        self._judge()

    def _judge(self) -> None:
        quickest: dict[str, float] = {}
        for address, dc in self._dcs.items():
            if (seconds := self._seconds.get(address)) is not None:
                quickest[dc] = min(seconds, quickest.get(dc, seconds))
        least = min(quickest.values(), default=0.0)
        chosen = [dc for dc, seconds in quickest.items() if seconds <= least + _ALIKE_SECONDS]
        is_all = len(chosen) == len(set(self._dcs.values()))
        self.near = frozenset() if is_all else frozenset(each for each, dc in self._dcs.items() if dc in chosen)
