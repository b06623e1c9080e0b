"""The entry point to placement, which selects the algorithm and caches its latest results."""

from collections.abc import Mapping, Sequence
from functools import lru_cache

from kvbus.core.placement.copysets import place_copysets
from kvbus.core.placement.grouped import place_grouped
from kvbus.core.placement.table import PlacedNode, Table


def place_replicas(
    previous: Table | None,
    members: Sequence[PlacedNode],
    *,
    partitions: int,
    replicas: int | Mapping[str, int],
    raft_groups: int | None,
    copysets: bool,
) -> Table:
    """Place replicas with or without copysets. See :func:`kvbus.core.placement.grouped.place_grouped`.

    A waiting topology change computes the same placement each time that it is checked, so the results are cached.
    """
    counts = replicas if isinstance(replicas, int) else tuple(replicas.items())
    return _place(previous, tuple(members), partitions, counts, raft_groups, copysets)


@lru_cache(maxsize=4)
def _place(
    previous: Table | None,
    members: tuple[PlacedNode, ...],
    partitions: int,
    counts: int | tuple[tuple[str, int], ...],
    raft_groups: int | None,
    copysets: bool,
) -> Table:
    place = place_copysets if copysets else place_grouped
    replicas = counts if isinstance(counts, int) else dict(counts)
    return place(previous, members, partitions=partitions, replicas=replicas, raft_groups=raft_groups)
