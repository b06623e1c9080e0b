"""An AP partition moves although a node that holds it is corrupt, and every readable record survives."""

import pytest

from kvbus_modes.ap.mode import ApMode
from tests.sim.support.rebalancing import (
    VALUES,
    assert_readable,
    assert_replicas_have,
    cluster,
    corrupt,
    finish,
    leave,
    roles,
    wait_for,
    write,
)

pytestmark = pytest.mark.tier("nightly")


ONLY_COPIES = {b"only-" + key: value[::-1] for key, value in VALUES.items()}


def unreadable(world, name, keys):
    """Return the subset of ``keys`` that is stored in a node's corrupt blocks."""
    head = world.processes[name].config.keyspaces["default"].engine_head(0)
    replica = world.processes[name].node.modes["ap"]._replica
    return {keys[index] for index in replica.read_each([head + key for key in keys])[1]}


@pytest.mark.parametrize("share", [0.001, 0.6, 1], ids=["first block", "later block", "footer"])
@pytest.mark.parametrize("partitions", [1, 8])
def test_a_corrupt_source_is_decommissioned(partitions, share):
    world = cluster("ap", partitions=partitions)
    source = world.owners("default", b"any")[2]
    corrupt(world, source, share)
    leave(world, source)
    finish(world, 90)
    assert_replicas_have(world, VALUES)
    assert any(event == "corrupt_replica_discarded" for _, _, event, _ in world.trace.events)


@pytest.mark.parametrize("role", ["source", "holder of hints"])
def test_leaving_corrupt_node_hands_off_readable_records_that_only_it_has(role):
    world = cluster("ap")
    owners, spare = roles(world)
    name = owners[2] if role == "source" else spare
    world.partition(f"{name} | {','.join(each for each in world.names if each != name)}")
    world.timeline.run(5)
    write(world, ONLY_COPIES, name)
    corrupt(world, name, 0.7)
    lost = unreadable(world, name, list(ONLY_COPIES))
    assert 0 < len(lost) < 40
    world.heal()
    leave(world, name)
    finish(world)
    assert_replicas_have(world, VALUES | {key: value for key, value in ONLY_COPIES.items() if key not in lost})


@pytest.mark.parametrize("phase", ["copying", "taking over"])
def test_a_corrupt_target_copies_the_partition_again(monkeypatch, phase):
    world = cluster("ap")
    (_, _, source), target = roles(world)
    with monkeypatch.context() as patch:
        patch.setattr(ApMode, "has_copied" if phase == "copying" else "has_taken", lambda *given: False)
        leave(world, source)
        process = world.processes[target]
        wait_for(world, lambda: process.node.modes["ap"]._rebalancer.copied)
        wait_for(world, lambda: phase == "copying" or process.topology.state.moves)
        corrupt(world, target)
    finish(world)
    assert_replicas_have(world, VALUES)


def test_a_target_whose_copies_of_changed_keys_are_corrupt_copies_the_partition_again(monkeypatch):
    world = cluster("ap")
    (_, _, source), target = roles(world)
    with monkeypatch.context() as patch:
        patch.setattr(ApMode, "has_copied", lambda *given: False)
        leave(world, source)
        wait_for(world, lambda: world.processes[target].node.modes["ap"]._rebalancer.copied)
        write(world, ONLY_COPIES, source)
        world.kill(target)
        world.start(target)
        wait_for(world, lambda: world.processes[target].node.modes["ap"]._rebalancer.copied)
        corrupt(world, target, 0.7)
        assert unreadable(world, target, list(ONLY_COPIES))
    finish(world)
    assert_replicas_have(world, VALUES | ONLY_COPIES)


@pytest.mark.parametrize("corrupt_rank", [0, 1])
def test_a_lost_replica_is_rebuilt_although_another_owner_is_corrupt(corrupt_rank):
    world = cluster("ap")
    owners, target = roles(world)
    corrupt(world, owners[corrupt_rank])
    world.kill(owners[2])
    world.timeline.run(3)
    leave(world, owners[2], lost=True, force=True)
    finish(world)
    digests = world.digests("default")
    assert digests[target] == digests[owners[1 - corrupt_rank]]
    assert_readable(world, VALUES)


def test_corrupt_sole_replica_is_not_moved():
    world = cluster("ap", 2, replicas=1)
    (source,), _ = roles(world)
    corrupt(world, source)
    leave(world, source)
    world.timeline.run(20)
    assert roles(world)[0] == [source]
    assert len(unreadable(world, source, list(VALUES))) > 0
