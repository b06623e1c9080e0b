"""The time that a node says it will take to copy what it is to own."""

from __future__ import annotations

from kvbus.core.topology.rebalance_estimate import Pace


def left_after(*looks: tuple[float, int]) -> int:
    pace = Pace()
    for now, left in looks:
        pace.note(left, now)
    return pace.seconds_left


def test_nothing_is_said_before_a_partition_is_copied_or_after_the_last() -> None:
    assert left_after((100, 10), (150, 10)) == 0
    assert left_after((100, 10), (150, 0)) == 0


def test_the_rest_takes_as_long_as_the_first_ones_and_longer_while_nothing_goes_on() -> None:
    assert left_after((0, 0), (100, 10), (120, 8)) == 80
    assert left_after((100, 10), (120, 8), (140, 8)) == 160


def test_more_to_copy_keeps_the_pace_and_another_move_has_its_own() -> None:
    assert left_after((100, 10), (120, 8), (120, 20)) == 200
    assert left_after((100, 10), (900, 0), (1000, 4), (1001, 3)) == 3
