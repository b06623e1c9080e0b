"""The result type of all checkers."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of one checker. It is true if it has ``passed``.

    Attributes:
        checker: The name of the checker.
        ok: Whether the check succeeded. None means undecided, which counts as a failure for ``passed``.
        reason: A one-sentence, human-readable summary.
        judged: The number of items that were checked. It is 0 if there was nothing to check.
        details: Further human-readable lines.
        counters: Further statistics, which depend on the checker.
    """

    checker: str
    ok: bool | None
    reason: str
    judged: int
    details: tuple[str, ...] = ()
    counters: Mapping[str, int | float] = field(default_factory=dict[str, int | float])

    @property
    def passed(self) -> bool:
        """Whether the checker reached a decision and found no violation."""
        return self.ok is True

    def __bool__(self) -> bool:
        return self.passed
