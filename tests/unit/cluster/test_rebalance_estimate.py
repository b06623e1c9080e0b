"""A node's estimate of the time remaining in a rebalance."""

from kvbus.cluster.membership import RebalanceEstimate


def left_after(*looks: tuple[float, int]) -> int:
    pace = RebalanceEstimate()
    for now, left in looks:
        pace.update(left, now)
    return pace.seconds_left


def test_no_estimate_before_the_first_partition_or_after_the_last() -> None:
    assert left_after((100, 10), (150, 10)) == 0
    assert left_after((100, 10), (150, 0)) == 0


def test_estimate_extrapolates_the_rate_and_grows_during_a_stall() -> None:
    assert left_after((0, 0), (100, 10), (120, 8)) == 80
    assert left_after((100, 10), (120, 8), (140, 8)) == 160


def test_added_work_keeps_the_rate_and_a_new_rebalance_resets_it() -> None:
    assert left_after((100, 10), (120, 8), (120, 20)) == 200
    assert left_after((100, 10), (900, 0), (1000, 4), (1001, 3)) == 3
