"""Rendering of a reply's ``explain`` map, which traces the read path of one get.

Source: PROTOCOL.md, "Explain".
"""

from collections.abc import Callable, Mapping, Sequence
from typing import cast

_BAR = 32
_MERGES = {
    "one answer": "one answer, nothing to merge",
    "equal": "all answers are the same",
    "merged": "the answers differ; newer versions replace older ones, and concurrent versions are siblings",
}

_BLOOMS = {"no": "definitely absent", "maybe": "possibly present"}
_NOT_REPORTED = "not reported by the node's engine"


def explain_lines(explain: Mapping[str, object]) -> list[str]:
    """Return the output lines. Each step begins with its number and name."""
    replicas = cast("Sequence[Mapping[str, object]]", explain["replicas"])
    answered = [replica for replica in replicas if replica["state"] == "answered"]
    position = cast("float", explain["ring_position"])
    steps: list[tuple[str, list[str]]] = [
        (
            "partition",
            [
                f"hash {explain['hash']} is in partition {explain['partition']} of {explain['partitions']}",
                f"{_ring_bar(position)}  at {position:.4f} of the ring",
            ],
        ),
        ("coordinator", [str(explain["coordinator"])]),
        ("replicas", [_quorum_text(explain), *(f"{replica['node']}  {replica['state']}" for replica in replicas)]),
        (
            "memtable",
            [f"{replica['node']}  {_memtable_result(replica)}" for replica in answered] or ["no replica answered"],
        ),
        ("bloom", _lines(answered, _blooms)),
        ("sstables", _lines(answered, _tables)),
        (
            "merge",
            [
                f"{_MERGES.get(str(explain['merge']), explain['merge'])}: {_siblings(explain['siblings'])}",
                *_folded(explain),
            ],
        ),
        ("guarantee", [str(explain["guarantee"])]),
    ]
    lines = [""]
    for number, (name, details) in enumerate(steps, 1):
        lines.append(f"{number} {name:<12} {details[0]}")
        lines += [f"{'':<14} {detail}" for detail in details[1:]]
    return lines


def _folded(explain: Mapping[str, object]) -> list[str]:
    if explain.get("type", "none") == "none":
        return []
    return [f"the keyspace is typed, so the versions fold into one result of type {explain['type']}"]


def _ring_bar(position: float) -> str:
    offset = min(int(position * _BAR), _BAR - 1)
    return f"├{'─' * offset}●{'─' * (_BAR - 1 - offset)}┤"


def _quorum_text(explain: Mapping[str, object]) -> str:
    word = "strict quorum set by the request" if explain["demanded"] else "the keyspace's setting"
    return f"R = {explain['required']}, {word}"


def _is_reported(replica: Mapping[str, object]) -> bool:
    return replica.get("memtable") != "unknown"


def _memtable_result(replica: Mapping[str, object]) -> str:
    if not _is_reported(replica):
        return _NOT_REPORTED
    return f"hit, {_siblings(replica['siblings'])}" if replica.get("memtable") == "hit" else "miss"


def _lines(
    replicas: Sequence[Mapping[str, object]], draw_one: Callable[[Mapping[str, object]], list[str]]
) -> list[str]:
    """Return the lines for each replica, with the replica's name before its first line."""
    lines: list[str] = []
    for replica in replicas:
        name = str(replica["node"])
        for number, line in enumerate(draw_one(replica)):
            lines.append(f"{name if not number else ' ' * len(name)}  {line}")
    return lines or ["no replica answered"]


def _blooms(replica: Mapping[str, object]) -> list[str]:
    if not _is_reported(replica):
        return [_NOT_REPORTED]
    blooms = cast("Sequence[tuple[str, str]]", replica.get("blooms", ()))
    if not blooms:
        return ["not checked: found in the memtable" if replica.get("memtable") == "hit" else "no table covers the key"]
    return [f"{table}  {_BLOOMS[answer]}" for table, answer in blooms]


def _tables(replica: Mapping[str, object]) -> list[str]:
    if not _is_reported(replica):
        return [_NOT_REPORTED]
    tables = cast("Sequence[Mapping[str, object]]", replica.get("sstables", ()))
    return [
        f"{table['table']}, level {table['level']}, block {table['block']}, "
        f"{'from the block cache' if table['cached'] else 'from disk'}: "
        f"{_siblings(replica['siblings']) if table['found'] else 'not found (Bloom filter false positive)'}"
        for table in tables
    ] or ["none read"]


def _siblings(count: object) -> str:
    return "nothing stored" if count == 0 else f"{count} version{'s' if count != 1 else ''}"
