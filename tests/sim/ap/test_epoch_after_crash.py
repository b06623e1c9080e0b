"""A node that has crashed may have lost writes that other replicas hold, so it must not reuse their dots."""

from copy import deepcopy

from tests.sim.support.node_requests import ask
from tests.sim.support.worlds import settled_world


def test_write_after_a_crash_does_not_reuse_the_dot_of_a_lost_write():
    world = settled_world(3, seed=1)
    context = ask(world, "n1", "put", key=b"k", value=b"first", w=3)["ctx"]
    process = world.processes["n1"]
    synced = deepcopy(process.disk)
    assert ask(world, "n1", "put", key=b"k", value=b"lost here", ctx=context)["ok"]
    # Undo the second write, as a power failure before its fsync would. The network partition prevents a repair.
    world.partition("n1")
    world.kill("n1")
    process.disk = synced.kill()
    world.start("n1")
    world.timeline.run(3)
    assert ask(world, "n1", "get", key=b"k")["values"] == [b"first"]
    assert ask(world, "n1", "put", key=b"k", value=b"concurrent", ctx=context)["ok"]
    world.heal()
    world.timeline.run(10)
    assert sorted(ask(world, "n2", "get", key=b"k", r=3)["values"]) == [b"concurrent", b"lost here"]
