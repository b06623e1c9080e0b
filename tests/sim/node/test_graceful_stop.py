"""A graceful stop fails no write, even of a client that was idle when the stop began."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.sim.world import World
from tests.machine_steps import put
from tests.sim.support.worlds import settled_world


@pytest.mark.parametrize("routing", ["direct", "topology"])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_clients_that_write_once_during_a_stop_see_no_error(mode, routing):
    world = settled_world(keyspaces={"default": Keyspace(name="default", mode=mode)}, partitions=2)
    shells = [world.open_shell(routing=routing) for _ in range(100)]
    world.timeline.run(0.5)
    for number, shell in enumerate(shells):
        shell.submit(put(b"before %d" % number))
    world.timeline.run(2)
    world.stop("n1")
    writes = [put(b"%d" % number) for number in range(len(shells))]
    for shell, write in zip(shells, writes, strict=True):
        shell.submit(write)
        world.timeline.run(0.0007)
    assert not world.processes["n1"].is_up
    world.timeline.run(6)
    assert [write.outcome for write in writes if write.outcome is None or isinstance(write.outcome, ClientError)] == []


def test_only_the_latest_request_of_a_connection_waits_for_the_stop():
    world, replies = World(), []
    world.settle()
    client = world.open_plain_client("n1")
    world.timeline.run(0.5)
    for _ in range(2):
        client.ask({"op": "await_stop"}, replies.append, patience=10.0)
    world.timeline.run(1)
    assert [reply["error"]["code"] for reply in replies] == ["bad_request"]
    world.stop("n1")
    world.timeline.run(1)
    assert [reply["ok"] for reply in replies] == [False, True]
