"""Checkers for eventual consistency: all replicas hold the same data after the cluster has recovered."""

from collections.abc import Iterable, Mapping

from kvbus.testing.history import History, Operation
from kvbus.testing.verdict import Verdict
from kvbus.testing.wording import counted, listed, quoted

type Digest = int | bytes | str
type FinalReads = dict[str, list[Operation]]
"""The final reads of one key, by node."""

_CHECKER = "convergence"


def convergence(history: History) -> Verdict:
    """Check that the final reads of each key returned the same values on all nodes.

    Values are compared as sets, so the order of siblings and elements is ignored. Keys that were read from only one
    node are skipped.

    Args:
        history: The history to check. Only final reads that name their node are used.

    Returns:
        The verdict. It is undecided if no key was read from two nodes. It is also undecided if the values agree but
            some node did not answer any final read of a key.
    """
    final_reads: dict[str, FinalReads] = {}
    for each in history.operations:
        if each.final and each.node is not None:
            final_reads.setdefault(each.key, {}).setdefault(each.node, []).append(each)
    compared = {key: nodes for key, nodes in final_reads.items() if len(nodes) > 1}
    checked = sum(len(reads) for nodes in compared.values() for reads in nodes.values())
    if not checked:
        return Verdict(checker=_CHECKER, ok=None, reason="no key has final reads from two nodes", judged=0)
    differing = [line for key, nodes in compared.items() for line in _difference(key, nodes)]
    silent = [line for key, nodes in compared.items() for line in _unanswered_reads(key, nodes)]
    counters = {"keys": len(compared), "differing": len(differing), "silent": len(silent)}
    if differing:
        share = f"{len(differing):,} of {len(compared):,}"
        ok, reason = False, f"{share} keys differ between nodes: {_summarize(differing)}"
    elif silent:
        ok, reason = None, f"final reads had no answer: {_summarize(silent)}; read again when the nodes are back"
    else:
        ok, reason = True, f"all nodes agree on {counted(len(compared), 'key')}, in {checked:,} final reads"
    lines = (*differing, *silent)
    details = lines if len(lines) > 1 else ()
    return Verdict(checker=_CHECKER, ok=ok, reason=reason, judged=checked, details=details, counters=counters)


def digests_converged(digests: Mapping[str, Mapping[int, Digest]]) -> Verdict:
    """Check that all replicas of each partition have the same digest.

    Args:
        digests: For each node, the digest of every partition that it holds. Partitions with only one replica are
            skipped.

    Returns:
        The verdict. It is undecided if no partition has two replicas.
    """
    by_partition: dict[int, dict[str, Digest]] = {}
    for node, partitions in digests.items():
        for partition, digest in partitions.items():
            by_partition.setdefault(partition, {})[node] = digest
    compared = {partition: replicas for partition, replicas in sorted(by_partition.items()) if len(replicas) > 1}
    if not compared:
        return Verdict(checker=_CHECKER, ok=None, reason="no partition is held by two nodes", judged=0)
    differing = [
        f"partition {partition}: {' ≠ '.join('='.join(nodes) for nodes in _group_by_digest(replicas.items()))}"
        for partition, replicas in compared.items()
        if len(set(replicas.values())) > 1
    ]
    reason = f"all replicas agree on {counted(len(compared), 'partition')}"
    if differing:
        reason = f"{len(differing):,} of {len(compared):,} partitions differ: {_summarize(differing)}"
    return Verdict(
        checker=_CHECKER,
        ok=not differing,
        reason=reason,
        judged=len(compared),
        details=tuple(differing),
        counters={"partitions": len(compared), "differing": len(differing)},
    )


def _difference(key: str, nodes: FinalReads) -> list[str]:
    """Describe how the final reads of a key differ between nodes. Return an empty list if they agree."""
    replicas = [(node, set(each.found)) for node, reads in nodes.items() for each in reads if each.found is not None]
    if not replicas:
        return []
    shared = set[str].intersection(*(values for _, values in replicas))
    parts = dict.fromkeys(f"{node} has {listed(sorted(values - shared))}" for node, values in replicas)
    if all(values == shared for _, values in replicas):
        return []
    suffix = f", in addition to {counted(len(shared), 'shared value')}" if shared else ""
    return [f"key {quoted(key)}: {'; '.join(parts)}{suffix}"]


def _unanswered_reads(key: str, nodes: FinalReads) -> list[str]:
    return [
        f"{node} for key {quoted(key)}" for node, reads in nodes.items() if all(each.outcome != "ok" for each in reads)
    ]


def _group_by_digest(replicas: Iterable[tuple[str, Digest]]) -> list[list[str]]:
    groups: dict[Digest, list[str]] = {}
    for node, digest in replicas:
        groups.setdefault(digest, []).append(node)
    return list(groups.values())


def _summarize(lines: list[str]) -> str:
    more = f" and {len(lines) - 1:,} more" if len(lines) > 1 else ""
    return lines[0] + more
