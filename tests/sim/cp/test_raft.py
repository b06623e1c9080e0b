"""Raft in isolation: elections, replication and reads under message loss, network partitions and power failures."""

import pytest

from tests.sim.support.raft_world import RaftWorld


def test_the_first_member_leads_a_new_group_and_entries_reach_all() -> None:
    world = RaftWorld(3)
    leader = world.wait_for_leader()
    assert leader == 0
    index = world.propose(leader, b"a")
    world.time.run(0.5)
    assert index == 2
    assert [applied[-1] for applied in world.applied] == [(2, b"a")] * 3


@pytest.mark.parametrize("seed", range(60))
def test_all_replicas_apply_one_history_under_random_faults(seed: int) -> None:
    world = RaftWorld(3 + 2 * (seed % 2), seed=seed, loss=0.05 * (seed % 3))
    rng, count = world.rng, len(world.disks)
    acknowledged: list[tuple[int, bytes]] = []
    for step in range(200):
        leader = world.leader()
        if leader is not None:
            entry = b"%d" % step
            acknowledged.append((world.propose(leader, entry), entry))
            world.time.run(rng.uniform(0, 0.02))
        chance = rng.random()
        node = rng.randrange(count)
        if chance < 0.03:
            # Right after a proposal, one, several or all nodes lose power.
            for each in range(count):
                if each not in world.down and (each == node or rng.random() < 0.5):
                    world.crash(each)
        elif chance < 0.06 or len(world.down) > count // 2:
            for each in list(world.down):
                world.start(each)
        elif chance < 0.08:
            world.cut = {frozenset((node, other)) for other in range(count) if rng.random() < 0.6 and other != node}
        elif chance < 0.12:
            world.cut = set()
        world.time.run(rng.choice([0.01, 0.05, 0.4]))
    world.cut, world.loss = set(), 0.0
    for node in list(world.down):
        world.start(node)
    leader = world.wait_for_leader()
    last = world.propose(leader, b"last")
    world.time.run(3)
    assert [applied[-1] for applied in world.applied] == [(last, b"last")] * count
    assert len(world.history) > 20
    for group in world.groups.values():
        log = group.log
        assert log.size_bytes == sum(64 + len(entry) for entry in log.entries(log.first_index, log.last_index))
