"""The layout of a cluster that spans several data centres: the nodes in each one, and the witnesses."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Self, cast

from kvbus.core.faults.partition_spec import LinkDirection
from kvbus.errors import ConfigError

WITNESS = "witness"
_MAX_REPLICAS = 3
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")


@dataclass(frozen=True, slots=True)
class Sites:
    """The assignment of nodes to data centres.

    Attributes:
        dcs: The data centre of each node.
        witnesses: The nodes that vote but store no data.
        replicas: The replication factor in each data centre.
    """

    dcs: Mapping[str, str]
    witnesses: frozenset[str]
    replicas: Mapping[str, int]

    @classmethod
    def of(cls, counts: Mapping[str, object]) -> Self:
        """Assign the nodes n1, n2 and so on from counts such as ``{"east": 3, "west": 3, "north": "witness"}``.

        Each data centre holds up to three replicas.

        Raises:
            ConfigError: A name or a count is invalid, or all nodes are witnesses.
        """
        dcs: dict[str, str] = {}
        witnesses: list[str] = []
        for dc, count in counts.items():
            if _NAME.fullmatch(dc) is None:
                raise ConfigError(f"{dc!r} is not a valid data centre name; use A-Z a-z 0-9 _ . -")
            if count != WITNESS and (type(count) is not int or count < 1):
                raise ConfigError(f"{dc}: {count!r} is neither a number of nodes nor {WITNESS!r}")
            names = [f"n{len(dcs) + 1 + number}" for number in range(1 if count == WITNESS else cast("int", count))]
            dcs |= dict.fromkeys(names, dc)
            witnesses += names if count == WITNESS else []
        replicas = {dc: min(_MAX_REPLICAS, count) for dc, count in counts.items() if isinstance(count, int)}
        if not replicas:
            raise ConfigError("all nodes are witnesses; add a data centre with nodes that store data")
        return cls(dcs, frozenset(witnesses), replicas)

    @classmethod
    def read(cls, text: str) -> Self:
        """Parse a layout such as ``east=3,west=3,north=witness``.

        Raises:
            ConfigError: The text is not a valid layout.
        """
        counts: dict[str, object] = {}
        for part in text.split(","):
            dc, _, count = (each.strip() for each in part.partition("="))
            if dc in counts:
                raise ConfigError(f"{dc!r} appears twice; give each data centre one number")
            counts[dc] = int(count) if count.isdecimal() else count
        return cls.of(counts)


def cross_dc_links(dcs: Mapping[str, str]) -> list[LinkDirection]:
    """Return all directed links between nodes in different data centres. ``dcs`` maps nodes to data centres."""
    return [
        (sender, receiver)
        for sender, sender_dc in dcs.items()
        for receiver, receiver_dc in dcs.items()
        if sender_dc != receiver_dc
    ]


def expand_dc_names(sides: str, dcs: Mapping[str, str]) -> str:
    """Replace the data centre names in a network partition, such as ``"east | west"``, with their nodes."""
    nodes = {dc: ",".join(name for name, node_dc in dcs.items() if node_dc == dc) for dc in dcs.values()}
    return "".join(nodes.get(part.strip(), part) for part in re.split(r"(->|[|,])", sides))


def critical_dcs(votes: Counter[str]) -> list[str]:
    """Return the data centres whose loss leaves no majority. ``votes`` counts each one's replicas and witnesses."""
    return sorted(dc for dc, share in votes.items() if 2 * share >= votes.total())


def least_populated_dc(dcs: Iterable[str], replicas: Mapping[str, int]) -> str:
    """Choose the next node's data centre: the data centre with the fewest nodes relative to its replication factor.

    ``dcs`` lists the data centre of each node that stores data. ``replicas`` is the replication factor per data centre.
    """
    nodes = Counter(dcs)
    return min(replicas, key=lambda dc: nodes[dc] / replicas[dc])
