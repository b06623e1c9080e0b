"""The measurements that demo steps return, and the check that verifies their claims."""

from __future__ import annotations

from dataclasses import dataclass

from kvbus.errors import KvbusError


class DemoFailed(KvbusError):
    """The cluster did not behave as the demo claims."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """One row of the final table of measurements."""

    what: str
    figure: str


def check(condition: bool, claim: str) -> None:
    """Verify a claim that the demo makes.

    Raises:
        DemoFailed: The condition is false.
    """
    if not condition:
        raise DemoFailed(f"demo check failed: {claim}")
