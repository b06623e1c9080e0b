"""Two operations on one key are in flight together only if their order cannot matter."""

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.machine.per_key_order import _are_interchangeable


def operation(kind, **options):
    return Operation(kind, RequestParams("default", 5000, tuple(options.items())), b"key")


@pytest.mark.parametrize(
    ("first", "second", "overlap"),
    [
        (operation("get"), operation("get", r=3), True),
        (operation("get"), operation("delete"), False),
        (operation("incr", by=1), operation("incr", by=2), True),
        (operation("cas", rev=1), operation("cas", rev=1), True),
        (operation("touch", ttl_ms=1), operation("touch", ttl_ms=2), False),
        (operation("cas", rev=1), operation("cas", rev=2), False),
        (operation("update", add=(b"a",)), operation("update", add=(b"b",)), True),
        (operation("update", add=(b"a",)), operation("update", remove=(b"a",)), False),
        (operation("update", ttl_ms=1, add=(b"a",)), operation("update", ttl_ms=2, add=(b"a",)), False),
        (operation("update", fields=((b"a", b"1"),)), operation("update", fields=((b"a", b"2"),)), False),
    ],
)
def test_operations_are_interchangeable_only_if_both_orders_have_the_same_effect(first, second, overlap):
    assert _are_interchangeable(first, second) is overlap
