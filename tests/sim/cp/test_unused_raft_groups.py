"""Raft groups without a keyspace affect neither watches nor the readiness of a node that has its data."""

from itertools import permutations

import pytest

from kvbus.errors import ClientError
from kvbus.sim.disk import MemoryDisk
from kvbus.switch.procedure import SiblingsFound
from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.rebalancing import finish, wait_for
from tests.sim.support.restarts import start_with
from tests.sim.support.switches import Command, cluster, served, switch

pytestmark = pytest.mark.usefixtures("as_learners")


def after_failed_switch(nodes=3):
    """Return a cluster in which n3 died before the Raft groups of the first switch to CP could form."""
    world = cluster("ap", nodes)
    command = Command(world)
    wait_for(world, lambda: world.topology.state.switch is not None)
    world.kill("n3")
    with pytest.raises(ClientError):
        command.finish()
    assert world.processes["n1"].node.stats()["cp_learners"]
    return world


def empty(world, name):
    world.kill(name)
    start_with(world, name, MemoryDisk())
    wait_for(world, world.processes[name].node.is_ready)


def test_cancelled_switch_leaves_the_members_ready_and_their_watches_working():
    world = after_failed_switch()
    for name in ("n1", "n2"):
        assert world.processes[name].node.unready_reasons() == {}
        assert ask(world, name, "watch")["ok"]
    assert "n3 cannot be reached" in refusal(ask(world, "n1", "admin.keyspace", name="bank", mode="cp"))[1]
    world.start("n3")
    switch(world)
    assert served(world).mode == "cp"


def test_member_that_died_in_the_first_switch_can_be_force_removed():
    world = after_failed_switch(nodes=4)
    order(world, "n1", "leave", name="n3", lost=True)
    finish(world)
    switch(world)
    assert served(world).mode == "cp"


def test_ap_keyspace_can_be_watched_while_the_groups_of_a_cp_keyspace_cannot_form():
    world = cluster("ap")
    order(world, "n1", "keyspace", name="bank", mode="cp")
    world.kill("n3")
    world.timeline.run(2)
    assert "rebuilding" in world.processes["n1"].node.unready_reasons()
    assert [ask(world, "n1", "watch", ks=name)["ok"] for name in ("default", "bank")] == [True, False]


@pytest.mark.parametrize("cause", ["switched", "siblings", "dropped"])
def test_node_with_only_ap_keyspaces_becomes_ready_alone(cause):
    world = cluster("ap" if cause == "siblings" else "cp")
    if cause == "switched":
        switch(world)
    elif cause == "siblings":
        world.client().put(b"key-1", b"twin", ctx=b"")
        with pytest.raises(SiblingsFound):
            switch(world)
    else:
        order(world, "n1", "keyspace", name="carts")
        order(world, "n1", "drop_keyspace", name="default")
    for name in world.names:
        world.kill(name)
    world.start("n1")
    wait_for(world, world.processes["n1"].node.is_ready, 5)


def test_revisions_keep_growing_if_each_directory_is_emptied_as_soon_as_the_previous_node_is_ready():
    world = cluster("cp")
    revisions = [world.client().put(b"k", b"v").rev for _ in range(30)]
    switch(world)
    for name in world.names:
        empty(world, name)
    switch(world)
    assert world.client().put(b"k", b"v").rev > max(revisions)


@pytest.mark.parametrize("names", list(permutations(("n1", "n2", "n3"))), ids="-".join)
def test_no_loss_is_recorded_if_each_directory_is_emptied_as_soon_as_the_previous_node_is_ready(names):
    world = after_failed_switch()
    world.start("n3")
    wait_for(world, world.processes["n3"].node.is_ready)
    for name in names:
        empty(world, name)
    world.timeline.run(5)
    assert not world.topology.state.losses.epoch


def test_switch_waits_for_the_groups_of_a_keyspace_that_was_just_added():
    world = cluster("ap")
    order(world, "n1", "keyspace", name="bank", mode="cp")
    switch(world)
    assert served(world).mode == "cp"
