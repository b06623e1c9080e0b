"""Histories with known verdicts, checked by both the linearizability checker and the brute-force checker."""

import pytest

from kvbus.testing import History, linearizability
from tests.unit.testing.exhaustive_judge import is_linearizable
from tests.unit.testing.register_notation import Drawn, drawn_histories

DRAWN = drawn_histories()


def by_name(drawn: Drawn) -> str:
    return drawn.name


def test_there_are_enough_of_both_verdicts() -> None:
    assert sum(drawn.legal for drawn in DRAWN) >= 30
    assert sum(not drawn.legal for drawn in DRAWN) >= 30
    assert len({drawn.name for drawn in DRAWN}) == len(DRAWN)


@pytest.mark.parametrize("drawn", DRAWN, ids=by_name)
def test_checker_gives_the_expected_verdict(drawn: Drawn) -> None:
    verdict = linearizability(drawn.history)
    assert verdict.ok is drawn.legal, verdict.reason


@pytest.mark.parametrize("drawn", DRAWN, ids=by_name)
def test_brute_force_gives_the_expected_verdict(drawn: Drawn) -> None:
    keys = drawn.history.by_key(("put", "get", "delete", "cas")).values()
    assert all(is_linearizable(operations) for operations in keys) is drawn.legal


@pytest.mark.parametrize("drawn", [drawn for drawn in DRAWN if not drawn.legal], ids=by_name)
def test_violating_operation_is_named(drawn: Drawn) -> None:
    assert drawn.culprit is not None
    reason = linearizability(drawn.history).reason
    assert reason.startswith(f'key "{drawn.culprit.key}": ')
    assert drawn.culprit.describe() in reason


@pytest.mark.parametrize("drawn", DRAWN, ids=by_name)
def test_line_order_does_not_affect_the_verdict(drawn: Drawn) -> None:
    turned = History(tuple(reversed(drawn.history.operations)))
    assert linearizability(turned).ok is drawn.legal
