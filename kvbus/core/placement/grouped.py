"""Placement that balances both partitions and Raft groups when a range of partitions shares one group.

A Raft group runs on the owners of the first partition in its range. These first partitions are placed on their own,
then the partitions halfway between them, and so on. Each of these subsets is balanced as evenly as possible, and so is
the total load of all subsets.
"""

from collections.abc import Iterator, Mapping, Sequence

from kvbus.core.placement.table import PlacedNode, Table, place


def place_grouped(
    previous: Table | None,
    members: Sequence[PlacedNode],
    *,
    partitions: int,
    replicas: int | Mapping[str, int],
    raft_groups: int | None,
) -> Table:
    """Place replicas like :func:`kvbus.core.placement.table.place`. ``raft_groups=None`` means one per partition."""
    rows: list[tuple[str, ...]] = [()] * partitions
    for part in _parts(partitions, raft_groups or partitions):
        before = None if previous is None else previous[part]
        rows[part] = place(before, members, partitions=len(rows[part]), replicas=replicas)
    return tuple(rows)


def _parts(partitions: int, groups: int) -> Iterator[slice]:
    step = partitions // groups
    yield slice(0, None, step)
    while step > 1:
        yield slice(step // 2, None, step)
        step //= 2
