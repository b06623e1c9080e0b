"""The set checker, which verifies that no acknowledged add or remove is lost.

Each key holds a separate set. An available store may return stale data during a network partition, so ordinary reads
are checked only for invented elements. Durability is checked on the final reads, which are made after the cluster has
recovered. The checker reports three anomalies:

- *Lost*: An add was acknowledged, but a final read that started later lacks the element. No remove can explain the
  absence.
- *Resurrected*: A client saw an element and then removed it. The remove was acknowledged, but a final read that started
  later contains the element.
- *Invented*: A read contains an element, but every add of that element either failed or started after the read had
  ended.

An add or remove with an unknown outcome may or may not have been applied, so both results are accepted. A remove
counts as having seen the elements in its ``found`` field. Without that field, the remove has seen every element that
its client had read or successfully added before. An element that was added more than once is never reported as
resurrected, because one of the adds may have taken effect after the remove.

Source: the set workload of Jepsen (jepsen.io), with removes.
"""

from collections.abc import Iterator, Mapping
from math import inf
from typing import NamedTuple

from kvbus.testing.history import SET_KINDS, History, Operation
from kvbus.testing.verdict import Verdict
from kvbus.testing.wording import counted, details_of, listed, quoted

_CHECKER = "lost writes"
_KINDS = ("lost", "resurrected", "invented")
_MAX_DETAILS = 20


class _Anomaly(NamedTuple):
    """An element that is wrongly present in a read, or wrongly missing from it."""

    kind: str
    key: str
    element: str
    read: Operation


def lost_writes(history: History) -> Verdict:
    """Check that no set has lost, resurrected or invented elements.

    Args:
        history: The history to check. Only add, remove and read operations are used.

    Returns:
        The verdict. It is undecided if no anomaly is found but some set has an acknowledged add and no successful
            final read.
    """
    sets = {key: _SetHistory(operations) for key, operations in history.by_key(SET_KINDS).items()}
    if not sets:
        return Verdict(checker=_CHECKER, ok=None, reason="the history has no set operations", judged=0)
    anomalies = [anomaly for key, each in sets.items() for anomaly in each.anomalies(key)]
    final_reads = sum(len(each.final_reads) for each in sets.values())
    unread = [key for key, each in sets.items() if each.acknowledged and not each.final_reads]
    counters = {
        "acknowledged": sum(len(each.acknowledged) for each in sets.values()),
        "removed": sum(len(each.removed) for each in sets.values()),
        "final_reads": final_reads,
        **{kind: sum(anomaly.kind == kind for anomaly in anomalies) for kind in _KINDS},
    }
    if anomalies:
        ok, reason = False, "; ".join(_summaries(anomalies, counters))
    elif unread or not final_reads:
        names = listed(unread) if unread else "any set"
        ok, reason = None, f"there is no final read of {names}; read after recovery and mark the read final"
    else:
        summary = (
            f"{counted(counters['acknowledged'], 'acknowledged element')}, {counted(counters['removed'], 'removal')}"
        )
        ok, reason = True, f"{summary}: no anomalies in {counted(final_reads, 'final read')}"
    return Verdict(
        checker=_CHECKER,
        ok=ok,
        reason=reason,
        judged=sum(each.operations for each in sets.values()),
        details=details_of((_line(anomaly, sets[anomaly.key]) for anomaly in anomalies), len(anomalies), _MAX_DETAILS),
        counters=counters,
    )


class _SetHistory:
    """The adds, removes and reads of one key.

    Attributes:
        removers: Maps each element to the removes that had seen the element and may have removed it.
        acknowledged: The elements that have an acknowledged add.
        removed: Maps each element that was definitely removed to the end time of its first definite remove.
        final_reads: The successful final reads.
    """

    def __init__(self, operations: list[Operation]) -> None:
        self.operations = len(operations)
        self.adds: dict[str, list[Operation]] = {}
        self.removes: dict[str, list[Operation]] = {}
        self.removers: dict[str, list[Operation]] = {}
        self.reads = [each for each in operations if each.op == "read" and each.outcome == "ok"]
        self.final_reads = [each for each in self.reads if each.final]
        for each in operations:
            if each.element is not None and each.outcome != "failed":
                (self.adds if each.op == "add" else self.removes).setdefault(each.element, []).append(each)
            if each.op == "remove" and each.outcome != "failed":
                for element in (each.element or "",) if each.found is None else each.found:
                    self.removers.setdefault(element, []).append(each)
        self.acknowledged = {
            element: None for element, adds in self.adds.items() if any(add.outcome == "ok" for add in adds)
        }
        self.removed = self._removed()

    def anomalies(self, key: str) -> list[_Anomaly]:
        """Return each anomaly once per element and kind, with the first read that shows it."""
        anomalies: dict[tuple[str, str], _Anomaly] = {}
        for read in self.reads:
            for kind, element in self._anomalies_in(read):
                anomalies.setdefault((kind, element), _Anomaly(kind, key, element, read))
        return list(anomalies.values())

    def _anomalies_in(self, read: Operation) -> Iterator[tuple[str, str]]:
        found = dict.fromkeys(read.found or ())
        for element in found:
            if not any(add.start <= _end(read) for add in self.adds.get(element, ())):
                yield "invented", element
            elif read.final and self.removed.get(element, inf) < read.start:
                yield "resurrected", element
        if read.final:
            for element in self.acknowledged:
                if element not in found and self._must_be_in(element, read):
                    yield "lost", element

    def _must_be_in(self, element: str, read: Operation) -> bool:
        """Return whether an add was acknowledged before the read, and no remove can have undone that add."""
        removes = [each for each in self.removers.get(element, ()) if each.start <= _end(read)]
        return any(
            add.outcome == "ok" and _end(add) < read.start and all(_end(each) < add.start for each in removes)
            for add in self.adds[element]
        )

    def _removed(self) -> dict[str, float]:
        """Return the elements that were definitely and permanently removed, with the time of each removal."""
        first_seen = self._first_seen()
        removed: dict[str, float] = {}
        for element, removes in self.removes.items():
            adds = self.adds.get(element, [])
            if len(adds) != 1 or adds[0].outcome != "ok":
                continue
            for remove in removes:
                if remove.found is None:
                    has_seen = first_seen.get((remove.client, element), inf) <= remove.start
                else:
                    has_seen = element in remove.found
                if remove.outcome == "ok" and has_seen and _end(adds[0]) < remove.start:
                    removed[element] = min(_end(remove), removed.get(element, inf))
        return removed

    def _first_seen(self) -> dict[tuple[int, str], float]:
        """Return when each client first saw each element, through its own acknowledged add or through a read."""
        first_seen: dict[tuple[int, str], float] = {}
        acknowledged_adds = [
            (add, (element,)) for element, adds in self.adds.items() for add in adds if add.outcome == "ok"
        ]
        for each, elements in (*acknowledged_adds, *((read, read.found or ()) for read in self.reads)):
            for element in elements:
                first_seen[each.client, element] = min(_end(each), first_seen.get((each.client, element), inf))
        return first_seen


def _end(operation: Operation) -> float:
    """Return the latest time at which the operation can take effect. It is infinite for an unknown outcome."""
    return inf if operation.end is None or operation.outcome == "unknown" else operation.end


def _summaries(anomalies: list[_Anomaly], counters: Mapping[str, int]) -> Iterator[str]:
    for kind in _KINDS:
        elements = [anomaly.element for anomaly in anomalies if anomaly.kind == kind]
        if not elements:
            continue
        count = counted(len(elements), "element")
        if kind == "lost":
            count = f"{len(elements):,} of {counted(counters['acknowledged'], 'acknowledged element')}"
        elif kind == "resurrected":
            count = f"{len(elements):,} of {counted(counters['removed'], 'removed element')}"
        yield f"{kind} {count}: {listed(elements)}"


def _line(anomaly: _Anomaly, history: _SetHistory) -> str:
    """Describe the origin of an element and the read that shows the anomaly."""
    origin = [each.describe() for each in history.adds.get(anomaly.element, ())[:1]] or ["never added"]
    if anomaly.kind == "resurrected":
        origin += [each.describe() for each in history.removes[anomaly.element][:1]]
    missing = "not in it" if anomaly.kind == "lost" else "in it"
    line = f"{anomaly.kind} {quoted(anomaly.element)} of key {quoted(anomaly.key)}: {'; '.join(origin)}"
    return f"{line}; {missing}: {anomaly.read.describe()}"
