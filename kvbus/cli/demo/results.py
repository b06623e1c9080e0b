"""What an act of the demo gives back, and how it sees that what it tells is so."""

from __future__ import annotations

from dataclasses import dataclass

from kvbus.errors import KvbusError


class DemoFailed(KvbusError):
    """The cluster did not do what the demo promises."""


@dataclass(frozen=True, slots=True)
class Measured:
    """One row of the closing table."""

    what: str
    figure: str


def check(condition: bool, claim: str) -> None:
    """See that a claim of the story holds.

    Raises:
        DemoFailed: it does not.
    """
    if not condition:
        raise DemoFailed(f"not so: {claim}")
