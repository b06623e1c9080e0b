"""The client sends less while a node reports a sustained overload."""

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.errors import Overloaded
from tests.machine_steps import A, answer, body, direct, put, refuse

SUSTAINED = Overloaded("busy", details={"retry_after_ms": 100, "sustained": True})


def offer(machine, start, seconds, accepted_every):
    """Offer 1,000 puts per second to a node that accepts one in each ``accepted_every`` ms. Return the sent count."""
    count, accept_at = 0, 0
    for step in range(start * 1000, (start + seconds) * 1000):
        machine.submit(put(b"%d" % step))
        for send in machine.flush(now := step / 1000):
            count += (keys := len(body(send).get("keys", [None])))
            if step >= accept_at and keys == 1:
                accept_at = step + accepted_every
                answer(machine, send, ctx=b"c")
            else:
                refuse(machine, send, SUSTAINED, now)
    return count


def test_client_sends_about_twice_as_much_as_the_node_accepts_until_the_overload_ends():
    machine = direct(A)
    offer(machine, 0, 2, accepted_every=10)
    assert 20 < offer(machine, 2, 2, accepted_every=10) < 500
    offer(machine, 4, 3, accepted_every=0)
    assert offer(machine, 7, 1, accepted_every=0) == 1000


def test_throttled_client_fails_definitely_and_spares_locks_and_other_keyspaces():
    machine = direct(A)
    offer(machine, 0, 1, accepted_every=10_000)
    machine.submit(put(b"probe"))
    machine.flush(1.2)
    throttled = put(b"k")
    spared = [
        Operation("touch", RequestParams("default", 5000, (("ttl_ms", 1000),)), b"lock"),
        Operation("get", RequestParams("other", 5000, ()), b"k"),
    ]
    for operation in (throttled, *spared):
        machine.submit(operation)
    assert sorted(body(send)["op"] for send in machine.flush(1.21)) == ["get", "touch"]
    assert isinstance(throttled.outcome, Overloaded)
    assert throttled.outcome.definite
