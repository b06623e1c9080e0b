"""Every operation of the table has a handler. Without one, the node fails an assertion instead of replying."""

from contextlib import suppress
from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.operations import OPERATIONS, in_scope
from kvbus.errors import BadRequest
from kvbus.runtime.transport.faults import LinkFaults
from tests.sim.support.worlds import settled_world


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_every_operation_has_a_handler(mode):
    keyspaces = {"default": Keyspace(name="default", mode=mode, typed=True)}
    world, replies = settled_world(1, seed=1, partitions=4, keyspaces=keyspaces), {}
    client = world.open_plain_client("n1")
    world.timeline.run(1)
    for op, spec in OPERATIONS.items():
        fields = {name: value for name, value in (("key", b"k"), ("name", "absent")) if name in spec.arguments}
        client.ask({"op": op, **fields}, lambda reply, op=op: replies.update({op: reply}), patience=60.0)
    world.timeline.run(2)
    assert set(OPERATIONS) - set(replies) <= {"await_stop", "await_links"}
    assert replies["ping"]["ok"]
    assert "absent" in replies["admin.leave"]["error"]["message"]
    assert set(world.processes["n1"].node._admin_requests._handlers) <= set(OPERATIONS)


# The transport itself serves admin.hang, which is not a fault of a link.
@pytest.mark.parametrize("op", [op for op in in_scope("fault") if op != "admin.hang"])
def test_every_fault_operation_has_a_handler(op):
    with suppress(BadRequest):
        assert LinkFaults("n1", ("n1", "n2"), Random(1)).handle_request(op, {}, 0.0) == {"rules": []}
