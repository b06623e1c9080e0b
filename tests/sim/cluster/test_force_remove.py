"""Force-removal without ``force`` is accepted only if the remaining members have every acknowledged write."""

import pytest

from kvbus.core.keyspace import Keyspace, space_of
from kvbus.core.placement.ring import key_hash, partition_of
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap import frames
from tests.sim.support.membership import KEYS, changed_before, end_moves, missing, write
from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.restarts import restart_with_backup
from tests.sim.support.worlds import settled_world


def only_n2_and_n3_have_the_writes(mode: str, nodes: int = 3) -> tuple[World, MemoryDisk]:
    """Return a cluster in which n1, n2 and n3 are down, and a backup of n2 from before the writes."""
    world = settled_world(nodes, seed=1, keyspaces={"default": Keyspace(name="default", mode=mode)}, partitions=16)
    order(world, "n1", "keyspace", name="first", mode=mode)
    world.timeline.run(20)
    backup = restart_with_backup(world, "n2", "copy")
    world.settle()
    world.kill("n1")
    world.timeline.run(5)
    world.client("n2").put_many(dict.fromkeys(KEYS, b"paid"))
    world.kill("n2")
    world.kill("n3")
    # An empty data directory is accepted only some time after the node's last start.
    world.timeline.run(60)
    return world, backup


@pytest.mark.parametrize("mode", ["cp", "ap"])
@pytest.mark.parametrize("directory", ["emptied", "restored"])
@pytest.mark.parametrize("preview", [False, True])
def test_the_only_member_with_acknowledged_writes_is_not_removed(mode, directory, preview):
    world, backup = only_n2_and_n3_have_the_writes(mode)
    world.processes["n2"].disk = MemoryDisk() if directory == "emptied" else backup
    world.start("n1")
    world.start("n2")
    world.timeline.run(5)
    code, message = refusal(ask(world, "n1", "admin.leave", name="n3", lost=True, preview=preview))
    assert code == "bad_request"
    assert "n2" in message
    assert "--force" in message
    world.start("n3")
    world.timeline.run(20)
    client = world.client("n1")
    assert [client.get(key).values for key in KEYS] == [[b"paid"]] * len(KEYS)


def test_member_outside_the_affected_groups_also_rejects_the_removal():
    world, _ = only_n2_and_n3_have_the_writes("cp", nodes=5)
    assert any(set(row) == {0, 1, 2} for row in world.topology.raft_voters)
    world.processes["n2"].disk = MemoryDisk()
    world.start("n1")
    world.start("n2")
    world.timeline.run(5)
    assert "--force" in refusal(ask(world, "n5", "admin.leave", name="n3", lost=True))[1]


def test_a_lagging_replica_does_not_prevent_the_removal_if_another_one_has_the_writes():
    world, _ = only_n2_and_n3_have_the_writes("cp")
    world.start("n1")
    world.start("n2")
    order(world, "n1", "leave", name="n3", lost=True)
    world.timeline.run(5)
    client = world.client("n1")
    assert [client.get(key).values for key in KEYS] == [[b"paid"]] * len(KEYS)


def test_a_running_member_can_be_removed():
    world = changed_before(4, 1)
    order(world, "n1", "leave", name="n4", lost=True)
    end_moves(world)
    assert missing(world, "n1", b"1") == []


def test_two_concurrent_removals_are_not_both_accepted_if_together_they_could_lose_writes():
    world = changed_before(5, 1)
    write(world, "n1", b"2")
    first, second, _ = map(world.name_of, world.topology.raft_voters[0])
    others = [name for name in world.names if name not in (first, second)]
    clients, replies = [world.open_plain_client(name) for name in others[:2]], []
    world.timeline.run(1)
    for client, name in zip(clients, (first, second), strict=True):
        client.ask({"op": "admin.leave", "name": name, "lost": True}, replies.append, patience=15)
    # Rebuilding the first member's replicas would make the second removal safe.
    for process in world.processes.values():
        process.node.modes["cp"].has_copied = lambda partition: False
    world.timeline.run(15, until=lambda: len(replies) == 2)
    assert sorted(reply["ok"] for reply in replies) == [False, True]


def test_a_force_removed_node_that_keeps_running_cannot_write_to_the_members():
    world = settled_world(4, seed=1, partitions=4, tombstone_grace_seconds=4.0)
    client = world.client("n1")
    client.put("key", "old", w=3)
    removed = next(name for name in world.owners("default", b"key") if name != "n1")
    process = world.processes[removed]
    head = Keyspace(name="default").engine_head(partition_of(key_hash("default", b"key"), world.topology.shift))
    (record,) = process.engine.multi_get([head + b"key"])
    order(world, "n1", "leave", name=removed, lost=True)
    end_moves(world)
    client.delete("key", w=3)
    world.timeline.run(30)
    for name in world.owners("default", b"key"):
        frame = pack_head(frames.WRITE, space=space_of("default"), batch=1, epoch=world.topology.epoch)
        world.processes[name].receive_frames(
            process.index, [frame + frames.NO_DIGEST + frames.write_payload([head + b"key"], [record])]
        )
    world.timeline.run(5)
    assert client.get("key", r=3).values == []


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize(("nodes", "removed"), [(2, "n1"), (3, "n1,n2")])
def test_a_node_does_not_remove_itself_while_no_remaining_member_can_learn_of_it(nodes, removed, force):
    world, last = World(nodes, seed=1, partitions=2), f"n{nodes}"
    world.settle()
    order(world, "n1", "keyspace", name="first")
    world.partition(last)
    world.timeline.run(2)
    code, message = refusal(ask(world, "n1", "admin.leave", name=removed, lost=True, force=force))
    assert code == "no_quorum"
    assert f"{last} cannot be reached" in message
    world.heal()
    world.settle()
    # Two of three replicas are a majority.
    order(world, "n1", "leave", name=removed, lost=True, force=force or nodes == 3)
    world.timeline.run(0.1)
    for name in removed.split(","):
        world.kill(name)
    order(world, last, "keyspace", name="second")


@pytest.mark.parametrize("via", ["n1", "n3"])
def test_the_only_voter_is_not_removed_while_the_next_voter_knows_no_other_member(via):
    world = settled_world(2, seed=1, partitions=2)
    order(world, "n1", "keyspace", name="first")
    world.kill("n2")
    world.join("n3")
    world.timeline.run(10, until=lambda: "n3" in world.processes)
    client, replies = world.open_plain_client(via), []
    world.timeline.run(0.4)
    client.ask({"op": "admin.leave", "name": "n1", "lost": True}, replies.append, patience=12)
    world.timeline.run(12, until=lambda: bool(replies))
    code, message = refusal(replies[0])
    assert code == "no_quorum"
    assert "n2 cannot be reached" in message
