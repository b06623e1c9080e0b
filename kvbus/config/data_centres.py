"""Nodes of one cluster in several data centres: how many lie in each, and who only votes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Self, cast

from kvbus.core.faults.partition_spec import Way
from kvbus.errors import ConfigError

WITNESS = "witness"
_MOST_COPIES = 3
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")


@dataclass(frozen=True, slots=True)
class Sites:
    """``dcs`` names each node's data centre; ``witnesses`` are nodes without data; ``replicas`` is by data centre."""

    dcs: Mapping[str, str]
    witnesses: frozenset[str]
    replicas: Mapping[str, int]

    @classmethod
    def of(cls, counts: Mapping[str, object]) -> Self:
        """Lay out the nodes n1, n2 …: ``{"east": 3, "west": 3, "north": "witness"}``. Up to three hold a copy in each.

        Raises:
            ConfigError: a name or a number is wrong, or there are only witnesses.
        """
        dcs: dict[str, str] = {}
        witnesses: list[str] = []
        for dc, count in counts.items():
            if _NAME.fullmatch(dc) is None:
                raise ConfigError(f"{dc!r} is no name of a data centre; use A-Z a-z 0-9 _ . -")
            if count != WITNESS and (type(count) is not int or count < 1):
                raise ConfigError(f"{dc}: {count!r} is neither a number of nodes nor {WITNESS!r}")
            names = [f"n{len(dcs) + 1 + number}" for number in range(1 if count == WITNESS else cast("int", count))]
            dcs |= dict.fromkeys(names, dc)
            witnesses += names if count == WITNESS else []
        replicas = {dc: min(_MOST_COPIES, count) for dc, count in counts.items() if isinstance(count, int)}
        if not replicas:
            raise ConfigError("somebody must hold the data: name a data centre with nodes")
        return cls(dcs, frozenset(witnesses), replicas)

    @classmethod
    def read(cls, text: str) -> Self:
        """Read what people write: ``east=3,west=3,north=witness``.

        Raises:
            ConfigError: it is something else.
        """
        counts: dict[str, object] = {}
        for part in text.split(","):
            dc, _, count = (each.strip() for each in part.partition("="))
            if dc in counts:
                raise ConfigError(f"{dc!r} stands there twice; give each data centre one number")
            counts[dc] = int(count) if count.isdecimal() else count
        return cls.of(counts)


def far_ways(dcs: Mapping[str, str]) -> list[Way]:
    """Return the ways from each node to those in other data centres; ``dcs`` names each node's."""
    return [(near, far) for near, here in dcs.items() for far, there in dcs.items() if here != there]


def spelt_out(sides: str, dcs: Mapping[str, str]) -> str:
    """Return the sides of a cut with each data centre's nodes in place of its name: ``"east | west"``."""
    nodes = {dc: ",".join(name for name, place in dcs.items() if place == dc) for dc in dcs.values()}
    return "".join(nodes.get(part.strip(), part) for part in re.split(r"(->|[|,])", sides))


def emptiest(dcs: Iterable[str], copies: Mapping[str, int]) -> str:
    """Return where the next node is to lie: in the data centre with the fewest nodes for its ``copies`` of each key.

    ``dcs`` tells where the nodes with data are.
    """
    nodes = Counter(dcs)
    return min(copies, key=lambda dc: nodes[dc] / copies[dc])
