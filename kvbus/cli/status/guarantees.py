"""Descriptions of the consistency guarantees of a keyspace, which follow from its mode and its R and W."""

from collections.abc import Mapping, Sequence
from typing import cast

from kvbus.core.capabilities import BUILT_IN, CONSISTENCY_SETTINGS, Capabilities
from kvbus.core.quorum import Clause, ReplicaSet, as_count, needed_for, target_clauses


def guarantees(keyspace: Mapping[str, object], capabilities: Capabilities, replicas: ReplicaSet) -> list[str]:
    """Describe the read quorum, the write quorum, the data that a read sees and the outcome without a quorum.

    ``keyspace`` is an entry of a ``hello`` reply, and ``capabilities`` belong to its mode.
    """
    if not capabilities.uses_quorums:
        return [
            capabilities.read_quorum,
            capabilities.write_quorum,
            capabilities.read_sees,
            capabilities.without_quorum,
        ]
    outcome = "rejected" if keyspace.get("availability") == "quorum" else "degraded"
    return [_quorum_text(keyspace, "r"), _quorum_text(keyspace, "w"), read_guarantee(keyspace, replicas), outcome]


def known_settings(keyspace: Mapping[str, object], capabilities: Capabilities) -> Mapping[str, object]:
    """Return a keyspace's entry from a ``hello`` reply, with None for each setting that may not apply.

    Only a third-party mode without quorums has such settings.
    """
    if keyspace["mode"] in BUILT_IN or capabilities.uses_quorums:
        return keyspace
    n = capabilities.replicas and min(capabilities.replicas, cast("int", keyspace["n"]))
    return {**keyspace, **dict.fromkeys(("preset", *CONSISTENCY_SETTINGS)), "n": n}


def _quorum_text(keyspace: Mapping[str, object], size: str) -> str:
    target = as_count(cast("int | str", keyspace[size]), cast("int", keyspace["n"]))
    return f"{target} of {keyspace['n']}" if isinstance(target, int) else target


def read_guarantee(keyspace: Mapping[str, object], replicas: ReplicaSet) -> str:
    """Describe the data that a read is guaranteed to see among a key's ``replicas``."""
    # With best-effort quorums, a read or a write also succeeds on too few replicas, and the two then need not overlap.
    exception = "" if keyspace.get("availability") == "quorum" else ", unless either is degraded"
    r, w = cast("int | str", keyspace["r"]), cast("int | str", keyspace["w"])
    dcs = list(replicas.dc_masks)
    if all(_quorums_overlap(_clauses(r, replicas, a), _clauses(w, replicas, b)) for a in dcs for b in dcs):
        return f"the last write{exception}"
    if len(dcs) > 1 and all(_quorums_overlap(_clauses(r, replicas, dc), _clauses(w, replicas, dc)) for dc in dcs):
        return f"the last write in its data centre{exception}"
    if len(dcs) > 1 and all(
        _quorums_overlap(_local_clauses(r, replicas, dc), _local_clauses(w, replicas, dc)) for dc in dcs
    ):
        # The text says "usually" because remote replicas count towards the quorum if local ones are unreachable.
        return "usually the last write in its data centre"
    return "possibly stale data"


def _clauses(target: int | str, replicas: ReplicaSet, dc: str) -> Sequence[Clause]:
    """Return a quorum as clauses that must all be met. A clause is a bit mask of nodes and how many must respond."""
    return [*target_clauses(target, replicas, dc), (replicas.mask, needed_for(target, replicas, dc))]


def _local_clauses(target: int | str, replicas: ReplicaSet, dc: str) -> Sequence[Clause]:
    """Return the clauses of a quorum, assuming that local replicas respond first.

    A numeric quorum is capped at the number of local replicas.
    """
    local = replicas.dc_masks[dc]
    if isinstance(target, int):
        return [(local, min(target, local.bit_count()))]
    return _clauses(target, replicas, dc)


def _quorums_overlap(reads: Sequence[Clause], writes: Sequence[Clause]) -> bool:
    """Return whether every read quorum overlaps every write quorum."""
    return any(r + w > (read | written).bit_count() for read, r in reads for written, w in writes)
