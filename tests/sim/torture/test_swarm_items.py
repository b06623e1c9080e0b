"""The swarm's check for lost writes must know every key that has received a TTL."""

from random import Random
from types import SimpleNamespace

import pytest

from kvbus.torture.swarm.items import Items

pytestmark = pytest.mark.tier("nightly")


REPLIES = {
    "put": {"ok": True},
    "get": {"ok": True, "values": [b"1"], "ctx": b""},
    "delete": {"ok": False, "error": {"code": "overloaded", "definite": True}},
    "touch": {"ok": True, "touched": True},
}


@pytest.mark.parametrize("clocks_are_right", [True, False])
def test_only_a_wrong_clock_may_expire_a_key_that_was_touched_during_a_failed_delete(clocks_are_right):
    session = SimpleNamespace(
        mode="ap",
        now=1.0,
        choose_node=lambda: "n1",
        choose_member=lambda: "n1",
        send=lambda node, fields, callback: callback(REPLIES[fields["op"]]),
        send_batch=lambda node, fields, callbacks: callbacks[0]({"ok": True, "values": []}),
    )
    items = Items(session, Random(1), ["deletes", "touches"])
    for action in (items._put, items._delete, items.read_all):
        action()
        session.now += 1
    durable = items.verdicts(SimpleNamespace(safe_after=lambda **_: 0.0), clocks_are_right=clocks_are_right)[0]
    assert (durable.ok is False) == clocks_are_right
