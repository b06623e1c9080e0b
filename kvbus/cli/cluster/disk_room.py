"""Estimates whether the nodes have the disk space for the replicas that a rebalance would move to them."""

from collections import Counter
from collections.abc import Mapping, Sequence

from kvbus.cli.status.survey import NodeReport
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
    reports = {name: NodeReport(stats=stats.get(name, {})) for name in names}
    replica_bytes = {
        node: size // count for node, count in counts.items() if (size := reports[names[node]].table_bytes) is not None
    }
    growth = Counter[str]()
    for partition, source, target in moving:
        size_bytes = min((replica_bytes[node] for node in owners[partition] if node in replica_bytes), default=0)
        growth[names[target]] += size_bytes
        if source is not None:
            growth[names[source]] -= size_bytes
    return space_shortages(
        SpaceRequest(name, size_bytes, room_mib_of(reports[name].stats), reports[name].disk_id)
        for name, size_bytes in growth.items()
        if reports[name].disk_free_bytes is not None
    )
