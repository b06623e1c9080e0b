"""The measurements that demo steps return, and the checks that verify their claims."""

from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic, perf_counter, sleep

from kvbus.errors import KvbusError

_POLL_SECONDS = 0.02


class DemoFailed(KvbusError):
    """The cluster did not behave as the demo claims."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """One row of the final table of measurements."""

    what: str
    figure: str


def check(condition: bool, claim: str) -> None:
    """Raise ``DemoFailed`` unless a claim that the demo makes holds."""
    if not condition:
        raise DemoFailed(f"demo check failed: {claim}")


def check_within(seconds: float, condition: Callable[[], bool], claim: str) -> None:
    """Wait until a claim holds, and fail as :func:`check` does if that takes more than ``seconds``."""
    deadline = monotonic() + seconds
    while not condition():
        check(monotonic() <= deadline, f"{claim} within {seconds:.0f} s")
        sleep(_POLL_SECONDS)


def timed(action: Callable[[], object]) -> float:
    """Run ``action`` and return the seconds that it took."""
    started_at = perf_counter()
    action()
    return perf_counter() - started_at
