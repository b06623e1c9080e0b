"""Two operations on one key are in flight together only if their order cannot matter."""

from itertools import product

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.machine.per_key_order import KeyOrders, _are_interchangeable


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


def starts_in(order, kinds, newest_ends_first):
    """Run operations of these kinds, and return the positions of those that start at first and after each end."""
    operations = [operation("txn", expect=((b"key", 1),)) if kind == "check" else operation(kind) for kind in kinds]
    steps = [order.begin(operations, 0.0)]
    in_flight = list(steps[0])
    while in_flight:
        steps.append(order.ended([in_flight.pop(-1 if newest_ends_first else 0)]))
        in_flight += steps[-1]
    return [[operations.index(each) for each in step] for step in steps]


@pytest.mark.parametrize("newest_ends_first", [False, True])
def test_finished_transaction_does_not_change_the_order_of_later_operations(newest_ends_first):
    for kinds in product(["check", "get", "incr", "put"], repeat=4):
        used = KeyOrders()
        starts_in(used, ["check"], newest_ends_first)
        assert starts_in(used, kinds, newest_ends_first) == starts_in(KeyOrders(), kinds, newest_ends_first), kinds
