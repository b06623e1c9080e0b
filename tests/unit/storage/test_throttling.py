"""The engine's write limit names the backlog or shortage that demands the lowest rate."""

import pytest

from kvbus_storage.lsm.throttling import Reason, Throttle
from kvbus_storage.options import EngineOptions


@pytest.mark.parametrize(
    ("backlog", "room_bytes", "rest_seconds", "reason"),
    [
        ((3, 16, 0.7), None, 0, None),
        ((5, 20, 0.7), 1 << 30, 0.0099, Reason.MEMTABLES),
        ((4, 24, 0.7), 1 << 30, 0.0099, Reason.LEVEL0),
        ((9, 40, 1.0), 1 << 20, 0.5, Reason.MEMORY),
        ((4, 20, 0.7), 1 << 20, 0.1, Reason.DISK_SPACE),
    ],
)
def test_lowest_rate_is_the_reason(backlog, room_bytes, rest_seconds, reason):
    throttle = Throttle(EngineOptions(level0_runs=4), lambda: 0.0)
    throttle.update(*backlog)
    assert throttle.write_limit(room_bytes) == (pytest.approx(rest_seconds), reason)
