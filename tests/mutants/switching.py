"""Mutants that each remove one rule of the freeze with which a keyspace is switched to another mode."""

from dataclasses import replace

from kvbus.core.topology import switch
from kvbus.node.switch.gate import SwitchGate
from kvbus.switch import procedure
from tests.mutants.planting import Mutant, replace_function, replace_method


def commit_is_unconditional() -> None:
    """A commit applies although the members have ended its freeze and have accepted writes since."""
    original = switch.commit

    def commit(document, source, generation, frozen_in):
        if document.switch is not None:
            document = replace(document, switch=document.switch._replace(frozen_in=frozen_in))
        return original(document, source, generation, frozen_in)

    replace_function(original, commit)


def majority_confirms() -> None:
    """The command does not wait for a member that has not learnt of the freeze."""
    original = procedure._confirmation

    def confirmation(copier, node, frozen_in):
        for _ in range(10):
            if (yield from copier.request(node, "confirm"))["epoch"] >= frozen_in:
                return (yield from original(copier, node, frozen_in))
        return True

    replace_function(original, confirmation)


def reads_are_not_paused() -> None:
    """A frozen member keeps serving gets."""
    original = SwitchGate._hold

    def hold(self, name, tick, out):
        gets = [columns for columns in tick.requests if columns.kind == "get"]
        tick = original(self, name, tick.replace(requests=[each for each in tick.requests if each not in gets]), out)
        return tick.replace(requests=tick.requests + gets)

    replace_method(SwitchGate, "_hold", hold)


def confirms_before_draining() -> None:
    """A member confirms the freeze while its admitted writes are still in flight."""
    replace_method(SwitchGate, "is_drained", property(lambda self: True))


def fallbacks_are_not_read() -> None:
    """The command reads an AP partition only from its owners."""
    original = procedure.ModeSwitch._routes

    def routes(self, survey, sources, writers):
        return [
            route._replace(readers=tuple(node for node in route.readers if node in sources[partition]))
            for partition, route in enumerate(original(self, survey, sources, writers))
        ]

    replace_method(procedure.ModeSwitch, "_routes", routes)


_TESTS = "tests/sim/keyspaces/test_switching.py::"
MUTANTS = [
    Mutant(
        "switch-is-unconditional", "a late commit loses the writes after a freeze", commit_is_unconditional,
        test=f"{_TESTS}test_commit_of_an_expired_freeze_is_refused_and_the_command_freezes_again",
    ),
    Mutant(
        "switch-majority-confirms", "a member that missed the freeze keeps serving", majority_confirms,
        test=f"{_TESTS}test_member_that_misses_the_freeze_stops_the_switch",
    ),
    Mutant(
        "switch-serves-reads", "a frozen member returns an old value", reads_are_not_paused,
        test=f"{_TESTS}test_member_that_misses_the_commit_serves_no_old_value",
    ),
    Mutant(
        "switch-does-not-drain", "a write is acknowledged after the last pass", confirms_before_draining,
        test=f"{_TESTS}test_member_confirms_only_after_its_admitted_writes_have_finished",
    ),
    Mutant(
        "switch-skips-fallbacks", "a switch loses a write that only a fallback has", fallbacks_are_not_read,
        test=f"{_TESTS}test_write_that_only_a_fallback_node_holds_is_copied",
    ),
]  # fmt: skip
