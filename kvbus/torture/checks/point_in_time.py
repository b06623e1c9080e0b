"""Checks restores to a point in time against the committed log, as the replies to the writers reveal it.

Each hash tag has one writer, which sends a write only after the previous one was acknowledged. The writes of a tag are
therefore in log order, and a restore must give the state after a prefix of them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

type State = Mapping[bytes, tuple[bytes, int]]
"""The value of each key, and the number of TTL units after which it expires, or 0."""

ERROR_MS = 100
"""The largest error of a leader's time while all clocks are right, including the duration of a step."""


@dataclass(slots=True)
class TagWrite:
    """A write, and the state of its tag afterwards. ``rev`` is None for a touch, and if the outcome is unknown."""

    state: State
    sent_ms: int
    acknowledged_ms: float = inf
    rev: int | None = None


class Restored(NamedTuple):
    """The result of a restore.

    Attributes:
        includes_before_ms: The restore promises all writes that were acknowledged before this time.
        omits_after_ms: It promises to omit the writes that were sent after this time.
        revisions: For each Raft group, the revision at which the restore says that it has stopped.
    """

    states: Mapping[bytes, State]
    includes_before_ms: float
    omits_after_ms: float
    revisions: Mapping[int, int]


def restore_violation(
    tag: bytes, writes: Sequence[TagWrite], restored: Restored, last_rev: int | None, *, clocks_are_right: bool
) -> str:
    """Describe how a restore violates its guarantee for one tag, or return an empty string.

    ``last_rev`` is the revision at which the tag's Raft group was stopped, or None if it cannot be compared.
    """
    required, allowed = 0, len(writes)
    for number, write in enumerate(writes):
        is_in_log = None if last_rev is None or write.rev is None else write.rev <= last_rev
        if is_in_log or (clocks_are_right and write.acknowledged_ms < restored.includes_before_ms - ERROR_MS):
            required = number + 1
        if is_in_log is False or (clocks_are_right and write.sent_ms > restored.omits_after_ms + ERROR_MS):
            allowed = min(allowed, number)
    state, states = restored.states.get(tag, {}), [dict[bytes, tuple[bytes, int]](), *(each.state for each in writes)]
    if state in states[required : allowed + 1]:
        return ""
    found = f"the state after {states.index(state)} writes" if state in states else f"{state}, which it never had"
    return (
        f"a restore to {restored.includes_before_ms} gave {tag.decode()} {found}, but needed at least {required} and "
        f"at most {allowed} writes"
    )
