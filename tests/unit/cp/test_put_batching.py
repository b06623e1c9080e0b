"""Puts in CP keyspaces are delayed for batching only under load, and only briefly."""

from kvbus.core.request import DEFAULT_OPTIONS, Options, RequestColumns
from kvbus_modes.cp.requests.put_batching import PutBatcher


def puts(*keys: bytes, options: Options = DEFAULT_OPTIONS) -> RequestColumns:
    columns = RequestColumns("put", "default", options)
    columns.keys = list(keys)
    return columns


def taken(gathering: PutBatcher, under_way: int, now: float) -> list[list[bytes]]:
    return [columns.keys for columns in gathering.pop_due(under_way, now)]


def test_puts_are_not_delayed_under_low_load() -> None:
    gathering = PutBatcher()
    gathering.add(puts(b"a"), 1.0)
    assert taken(gathering, 31, 1.0) == [[b"a"]]
    assert taken(gathering, 0, 2.0) == []


def test_puts_under_load_wait_ten_milliseconds_and_keep_order_and_options() -> None:
    gathering = PutBatcher()
    gathering.add(puts(b"b"), 1.0)
    gathering.add(puts(b"c", options=Options(ttl_ms=5)), 1.005)
    gathering.add(puts(b"a"), 1.009)
    assert taken(gathering, 32, 1.009) == []
    assert taken(gathering, 32, 1.011) == [[b"b", b"a"], [b"c"]]
    assert gathering.oldest_at == 1.0


def test_puts_are_released_when_they_far_outnumber_those_in_flight() -> None:
    gathering = PutBatcher()
    gathering.add(puts(*[b"k"] * 100), 1.0)
    assert taken(gathering, 41, 1.0) == []
    assert len(taken(gathering, 40, 1.0)[0]) == 100
