"""Checks on whole values: data that a client has read must not be lost, and a replaced value must not return.

The set checker cannot do this, because its history records only single elements.
"""

from collections.abc import Iterable, Sequence

from kvbus.testing.verdict import Verdict

_MAX_DETAILS = 5

type Entries = dict[str, dict[str, None]]
"""For each key, an insertion-ordered set of strings."""


class Ledger:
    """Tracks the clients' reads and overwrites of shared sets, and checks them against the final reads.

    Elements are never removed. Every written value is unique, because each contains a new element.
    """

    def __init__(self) -> None:
        self._observed: Entries = {}
        self._replaced: Entries = {}
        self._final_elements: Entries = {}
        self._final_values: Entries = {}

    def record_read(
        self, key: str, values: Sequence[bytes], elements: Iterable[str], *, is_final: bool = False
    ) -> None:
        """Record the result of a read. A final read queries all replicas after the cluster has recovered."""
        _add(self._final_elements if is_final else self._observed, key, elements)
        if is_final:
            _add(self._final_values, key, map(bytes.decode, values))

    def record_replaced(self, key: str, values: Iterable[bytes]) -> None:
        """Record the values that a client had seen before its acknowledged put."""
        _add(self._replaced, key, map(bytes.decode, values))

    def verdicts(self, *, has_duplicates: bool) -> tuple[Verdict, Verdict]:
        """Check that elements are durable once they have been read, and that replaced values are gone.

        ``has_duplicates`` is True if the network may deliver a message twice. The second check is then skipped,
        because a value may have a second version that the replacing client never saw. See
        :attr:`kvbus.torture.plan.Plan.duplicates_messages`.
        """
        vanished = [
            f"{key}: a read returned {element}, but the element was later lost"
            for key, final in self._final_elements.items()
            for element in self._observed.get(key, {})
            if element not in final
        ]
        resurrected = [
            f"{key}: {value} is still present, although an acknowledged put replaced it"
            for key, final in self._final_values.items()
            for value in self._replaced.get(key, {})
            if value in final and not has_duplicates
        ]
        return (
            _verdict("shown", vanished, self._observed, "no element was lost after it was read"),
            _verdict("replaced", resurrected, self._replaced, "every value that a put replaced is gone"),
        )


def _add(entries: Entries, key: str, texts: Iterable[str]) -> None:
    entries.setdefault(key, {}).update(dict.fromkeys(texts))


def _verdict(checker: str, violations: list[str], checked: Entries, success_reason: str) -> Verdict:
    reason = f"{len(violations)} times: {violations[0]}" if violations else success_reason
    count = sum(map(len, checked.values()))
    return Verdict(
        checker=checker, ok=not violations, reason=reason, judged=count, details=tuple(violations[:_MAX_DETAILS])
    )
