"""Mutants that collapse under overload. They lose no data, so only the checkers of the overload theme detect them."""

from kvbus.core import pacing
from kvbus.node.flow_control.flow import Flow
from kvbus.node.flow_control.window import Window
from kvbus.torture.plan import OVERLOAD
from tests.mutants.planting import Mutant, replace_function, replace_method


def refuses_late() -> None:
    """A node starts every request that has not used up nearly all of its deadline in the queue."""
    replace_method(Flow, "refuses", lambda *arguments: False)
    replace_method(Window, "max_wait_seconds", lambda window, deadline_seconds, now: 0.9 * deadline_seconds)


def prolongs_overload() -> None:
    """Each refusal prolongs the overload of its flow."""
    refuses = Flow.refuses

    def planted(flow: Flow, *arguments: int) -> bool:
        if is_refused := refuses(flow, *arguments):
            flow.state.until = flow.check_at + 2.0
        return is_refused

    replace_method(Flow, "refuses", planted)


def pauses_reads() -> None:
    """Reads wait behind the writes that the storage budget holds."""
    replace_method(Flow, "advance_read", lambda *arguments: False)


def reserves_no_time() -> None:
    """Background work gets only the time that the clients leave unused."""
    replace_function(pacing._reserved_share, lambda *arguments: 0.001)


_SPIKE = "tests/sim/torture/test_overload_theme.py::test_cluster_serves_a_spike_and_recovers"
MUTANTS = [
    Mutant("late-refusal", "requests time out in a long queue", refuses_late, by=("goodput",), theme=OVERLOAD),
    Mutant("endless-overload", "refusals prolong an overload", prolongs_overload, by=("pool",), theme=OVERLOAD),
    Mutant("paused-reads", "a storage pause stops reads", pauses_reads, by=("reads",), theme=OVERLOAD),
    Mutant("starved-background", "tombstones pile up under load", reserves_no_time, test=f"{_SPIKE}[ap]"),
]
