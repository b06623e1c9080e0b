"""What a keyspace promises, in words: what its R and W are good for."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast

from kvbus.core.quorum import Clause, ReplicaSet, needed_for, target_clauses


def waits_for(keyspace: Mapping[str, object], size: str) -> str:
    """Say how many copies must answer; ``size`` is ``r`` or ``w`` of a keyspace as ``hello`` tells it."""
    if keyspace["mode"] == "cp":
        return "majority"
    target = keyspace[size]
    return f"{target} of {keyspace['n']}" if isinstance(target, int) else str(target)


def if_fewer_answer(keyspace: Mapping[str, object]) -> str:
    """Say what becomes of an operation then."""
    return "refused" if keyspace["mode"] == "cp" or keyspace.get("availability") == "quorum" else "degraded"


def seen_by_reads(keyspace: Mapping[str, object], replicas: ReplicaSet) -> str:
    """Say what a read that enough copies answer is sure to see; ``replicas`` are those of a key."""
    r, w = cast("int | str", keyspace["r"]), cast("int | str", keyspace["w"])
    dcs = list(replicas.dc_masks)
    if keyspace["mode"] == "cp" or all(
        _meet(_clauses(r, replicas, a), _clauses(w, replicas, b)) for a in dcs for b in dcs
    ):
        return "the last write"
    if len(dcs) > 1 and all(_meet(_clauses(r, replicas, dc), _clauses(w, replicas, dc)) for dc in dcs):
        return "the last write in its data centre"
    if len(dcs) > 1 and all(_meet(_near(r, replicas, dc), _near(w, replicas, dc)) for dc in dcs):
        # Far copies count in the place of near ones that cannot be reached.
        return "mostly the last write in its data centre"
    return "maybe old data"


def _clauses(target: int | str, replicas: ReplicaSet, dc: str) -> Sequence[Clause]:
    """Return what must answer, as clauses of which each holds by itself."""
    return [*target_clauses(target, replicas, dc), (replicas.mask, needed_for(target, replicas, dc))]


def _near(target: int | str, replicas: ReplicaSet, dc: str) -> Sequence[Clause]:
    """As :func:`_clauses`, where near copies answer first: of a number of copies, as many as there are near ones."""
    near = replicas.dc_masks[dc]
    if isinstance(target, int):
        return [(near, min(target, near.bit_count()))]
    return _clauses(target, replicas, dc)


def _meet(reads: Sequence[Clause], writes: Sequence[Clause]) -> bool:
    """Say whether whoever answers a read has always answered the write before it."""
    return any(r + w > (read | written).bit_count() for read, r in reads for written, w in writes)
