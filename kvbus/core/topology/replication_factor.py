"""Raising the replication factor of a running cluster.

The change sets a new intended placement. Rebalancing then adds one replica of a partition at a time, so the majorities
before and after each step intersect.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace

from kvbus.core.keyspace import Keyspace
from kvbus.core.quorum import ReplicaSet, mask_of, target_clauses
from kvbus.core.topology.changes import with_new_goal
from kvbus.core.topology.document import Document
from kvbus.core.topology.features import RAISE_REPLICAS
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import BadRequest

ReplicationFactor = int | Mapping[str, int]
"""The number of replicas of each key, in total or per data centre."""
NO_DEFAULT_QUORUMS = "more than three replicas in several data centres have no default r and w"
WRITE_QUORUMS = 'write r = "local_quorum" and w = "local_quorum", or "quorum" to wait for remote data centres too'
"""The remedy for a configuration file."""
LOCAL_QUORUMS: Mapping[str, str] = {"r": "local_quorum", "w": "local_quorum"}
"""The quorums in generated files, where there is no default."""
QUORUM_OPTIONS = "--r local_quorum --w local_quorum (or quorum for both, to wait for remote data centres too)"
"""The remedy for a command."""
_MAX_SPREAD_REPLICAS = 3
_NO_LOWERING = "the replication factor cannot be lowered; copy the data into a new cluster with kvbus dump and load"


def raise_replicas(document: Document, replicas: ReplicationFactor, keyspaces: Iterable[Keyspace]) -> Document:
    """Raise the replication factor, or add replicas in a new data centre.

    ``keyspaces`` are the keyspaces that use the quorum sizes R and W.

    Raises:
        BadRequest: The change would remove replicas, or a keyspace's read and write quorums would stop overlapping.
    """
    before = document.replicas
    if isinstance(replicas, int) and not isinstance(before, int):
        if len(before) > 1:
            raise BadRequest(f"replicas are set per data centre; name each of them, as in {replicas_text(before)}")
        replicas = dict.fromkeys(before, replicas)
    if replicas == before:
        return document
    _reject_lowering(document, replicas)
    # Store the checked R and W in the document. They would otherwise come from each node's own configuration file, and
    # could differ between nodes.
    stored = {each.name: each for each in document.keyspaces}
    for keyspace in keyspaces:
        _require_overlap(keyspace, before, replicas)
        stored.setdefault(keyspace.name, replace(keyspace, n=Keyspace(name=keyspace.name).n))
    raised = replace(
        document,
        replicas=replicas,
        founding_replicas=document.founding_replicas or before,
        keyspaces=tuple(stored.values()),
        features=tuple(sorted({*document.features, RAISE_REPLICAS})),
    )
    return with_new_goal(raised, document.entries)


def replicas_text(replicas: ReplicationFactor) -> str:
    """Format a replication factor as the argument of ``kvbus replicas``."""
    return str(replicas) if isinstance(replicas, int) else ",".join(f"{dc}={count}" for dc, count in replicas.items())


def total_replicas(replicas: ReplicationFactor) -> int:
    """Return the number of replicas of each key in all data centres together."""
    return replicas if isinstance(replicas, int) else sum(replicas.values())


def needs_quorums(replicas: ReplicationFactor, dcs: Iterable[str]) -> bool:
    """Return whether keyspaces must name R and W, because the default would silently wait for remote data centres.

    ``dcs`` are the data centres of the members that store data.
    """
    spread_over = set(dcs if isinstance(replicas, int) else replicas)
    return total_replicas(replicas) > _MAX_SPREAD_REPLICAS and len(spread_over) > 1


def document_needs_quorums(document: Document) -> bool:
    members = (document.entries[node].member for node in document.current_members())
    return needs_quorums(document.replicas, (member.dc for member in members if not member.witness))


def find_without_quorums(document: Document, omitting: Iterable[str]) -> str | None:
    """Return a keyspace that has no R or W in ``document``, among those whose sections in a file omit them."""
    stored = [each.name for each in document.keyspaces]
    unset = (name for name in omitting if name not in stored and not document.generation_of(name))
    return next(unset, None) if document_needs_quorums(document) else None


def _reject_lowering(document: Document, replicas: ReplicationFactor) -> None:
    before = document.replicas
    if not isinstance(replicas, int):
        for dc, count in (_max_replicas_by_dc(document) if isinstance(before, int) else before).items():
            if replicas.get(dc, 0) < count:
                raise BadRequest(f"{dc} has {count} replicas, so include {dc}={count} or more: {_NO_LOWERING}")
    if total_replicas(replicas) < total_replicas(before):
        raise BadRequest(f"the cluster has replicas = {replicas_text(before)}, and {_NO_LOWERING}")


def _max_replicas_by_dc(document: Document) -> Counter[str]:
    """Return the largest number of replicas that any partition has, or will have, in each data centre."""
    counts: Counter[str] = Counter()
    for row in (*document.owners, *document.goal):
        counts |= Counter(document.entries[node].member.dc for node in row)
    return counts


def _require_overlap(keyspace: Keyspace, before: ReplicationFactor, after: ReplicationFactor) -> None:
    """Reject the change if the keyspace has R + W > N before it but not after it."""
    if _quorums_overlap(keyspace, before) and not _quorums_overlap(keyspace, after):
        command = f"kvbus keyspace set {keyspace.name} --r quorum --w quorum"
        if not isinstance(after, int) and len(after) > 1:
            command += " (or local_quorum for both, to wait only for the local data centre)"
        raise BadRequest(
            f"keyspace {keyspace.name} has r = {keyspace.r} and w = {keyspace.w}, so with {total_replicas(after)} "
            f"replicas a read could miss an acknowledged write; first run: {command}"
        )


def _quorums_overlap(keyspace: Keyspace, replicas: ReplicationFactor) -> bool:
    """Return whether every read quorum intersects every write quorum of a coordinator in the same data centre."""
    nodes = tuple(map(NodeIndex, range(total_replicas(replicas))))
    dc_masks: dict[str, NodeMask] = {}
    first = 0
    for dc, count in ({"": replicas} if isinstance(replicas, int) else replicas).items():
        dc_masks[dc], first = mask_of(nodes[first : first + count]), first + count
    owners = ReplicaSet(nodes, mask_of(nodes), dc_masks)
    for dc in dc_masks:
        reads, writes = (target_clauses(quorum, owners, dc) for quorum in (keyspace.r, keyspace.w))
        in_total = sum(count for _, count in (*reads, *writes)) > len(nodes)
        if not (in_total or any(r + w > (read | written).bit_count() for read, r in reads for written, w in writes)):
            return False
    return True
