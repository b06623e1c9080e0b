"""How far an archive continues a backup, without reading all of its objects.

Times cannot decide that. A run may begin while a backup is running, and yet a write may lie between the backup's cut
and the run's start. The names only show which objects follow each other, so the ends of each such chain are read.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvbus.backup.archive import Archive, ObjectName
from kvbus.core.backup.changes import Positions, covers


class Chain(NamedTuple):
    """Objects that hold all changes from ``before`` to ``after``, and the times in their names."""

    from_ms: int
    to_ms: int
    before: Positions
    after: Positions


def read_chains(archive: Archive, names: Iterable[ObjectName]) -> list[Chain]:
    """Return the chains of these objects by their start. Damaged objects at the ends of a chain are left out."""
    linked: list[list[ObjectName]] = []
    by_end_ms: dict[int, list[ObjectName]] = {}
    for name in sorted(names):
        if (members := by_end_ms.get(name.from_ms)) is None:
            linked.append(members := [])
        members.append(name)
        by_end_ms[name.to_ms] = members
    chains: list[Chain] = []
    for members in linked:
        # Two followers may continue the same object, so the last one written need not reach furthest.
        latest_first = sorted(members, key=lambda name: (name.to_ms, name.order), reverse=True)
        if (first := archive.first_intact(members)) and (last := archive.first_intact(latest_first)):
            chains.append(Chain(first[0].from_ms, last[0].to_ms, first[1].before, last[1].after))
    return sorted(chains, key=lambda chain: chain.from_ms)


def continued_until_ms(chains: Sequence[Chain], positions: Positions, time_ms: int) -> int:
    """Return the time to which the chains lead from a backup that has ``positions`` and ended at ``time_ms``."""
    for chain in chains:
        is_between = covers(positions, chain.before) and covers(chain.after, positions)
        # After a rollback, other changes take the same indexes, so the times must fit too.
        if is_between and chain.from_ms <= time_ms < chain.to_ms:
            positions, time_ms = chain.after, chain.to_ms
    return time_ms
