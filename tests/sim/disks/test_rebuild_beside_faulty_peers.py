"""A rebuild needs no space on its peers, and it names a peer whose corrupt data keeps it from ending."""

import pytest

from tests.sim.support import full_disk_matrix
from tests.sim.support.rebalancing import VALUES, assert_readable, assert_replicas_have, cluster, corrupt, write
from tests.sim.support.rebuilds import is_ready, replace_disk, wait_until_ready


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_rebuild_ends_beside_a_full_peer_that_has_missed_writes(mode):
    full_disk_matrix.run(full_disk_matrix.Case("one", "quarter", mode, "idle", "rebuilt", "enlarge"))


def test_voter_without_a_free_byte_elects_the_leader_of_a_rebuild_and_remembers_its_vote():
    world = cluster("cp", 3)

    def group(name):
        return world.processes[name].node.modes["cp"]._replicas.groups[0]

    leader = next(name for name in world.names if group(name).leader_state)
    healthy, full = (name for name in world.names if name != leader)
    disk = world.processes[full].disk
    disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())
    missed = {b"missed": bytes(10_000)}
    write(world, missed, leader)
    replace_disk(world, leader)
    wait_until_ready(world, leader)
    assert_readable(world, VALUES | missed)
    term, vote = group(full).log.term, group(full).log.vote
    assert term == group(healthy).log.term > world.processes[full].engine.raft_log.hard_state(0).term
    world.kill(full)
    world.processes[full].disk.capacity_bytes = None
    world.start(full)
    world.timeline.run(1, until=lambda: world.processes[full].node.modes["cp"]._replicas.groups)
    assert (group(full).log.term, group(full).log.vote) == (term, vote)
    assert_replicas_have(world, VALUES | missed)


def test_corrupt_peer_is_named_once_it_can_be_emptied_without_losing_a_readable_record():
    world, missed = cluster("ap", 3, partitions=2), {b"a": b"1", b"z": b"2"}
    world.kill("n2")
    write(world, missed, "n1", w=2)
    corrupt(world, "n1")
    replace_disk(world, "n3")
    world.timeline.run(5)
    corrupt_node, rebuilding = (world.processes[name].node for name in ("n1", "n3"))
    assert corrupt_node.stats()["engine_damaged_tables"] == 1
    assert "ap_rebuild_blocked_by_n1" not in rebuilding.stats()
    world.start("n2")
    world.timeline.run(5)
    assert rebuilding.stats()["ap_rebuild_blocked_by_n1"]
    assert not is_ready(world, "n3")
    replace_disk(world, "n1")
    assert_replicas_have(world, VALUES | missed)
    assert "ap_rebuild_blocked_by_n1" not in rebuilding.stats()
