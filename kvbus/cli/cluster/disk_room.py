"""Estimates whether the nodes have the disk space for the replicas that a rebalance would move to them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from kvbus.store.disk_reserve import SpaceRequest, room_mib_of, space_shortages

Stats = Mapping[str, int]


def shortages(
    names: Sequence[str],
    stats: Mapping[str, Stats],
    owners: Sequence[Sequence[int]],
    moving: Sequence[tuple[int, int | None, int]],
) -> list[str]:
    """Return a clause for each disk that lacks space. Nodes that report no sizes are not checked.

    ``names`` is indexed by the nodes' numbers in ``owners`` and ``moving``. A replica is assumed to have the average
    size of the replicas on the owner where that average is lowest, because tables also hold garbage.
    """
    counts = Counter(node for row in owners for node in row)
    replica_bytes = {
        node: stats[names[node]]["engine_table_bytes"] // count
        for node, count in counts.items()
        if "engine_table_bytes" in stats.get(names[node], {})
    }
    growth = Counter[str]()
    for partition, source, target in moving:
        size_bytes = min((replica_bytes[node] for node in owners[partition] if node in replica_bytes), default=0)
        growth[names[target]] += size_bytes
        if source is not None:
            growth[names[source]] -= size_bytes
    return space_shortages(
        SpaceRequest(name, size_bytes, room_mib_of(reported), reported.get("disk_id"))
        for name, size_bytes in growth.items()
        if "disk_free_mib" in (reported := stats.get(name, {}))
    )
