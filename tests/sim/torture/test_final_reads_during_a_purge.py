"""During the final reads of a swarm run, a replica may get back an expired record that it has just purged."""

from kvbus.core.tick import Effects
from kvbus.torture.plan import Plan
from kvbus.torture.run import run_plan
from kvbus.torture.swarm.items import Items
from kvbus.torture.workloads.registers import CLIENT_TIMEOUT_SECONDS

PLAN = Plan(
    seed=1, mode="ap", nodes=3, replicas=3, partitions=1, raft_groups=1, seconds=6.0, rate=40.0, keys=4, theme="swarm",
    faults=(), workloads=("ttls",),
)  # fmt: skip


def test_replicas_get_time_to_converge_after_the_final_reads(monkeypatch):
    worlds, returned, read_all = [], [], Items.read_all

    def read_and_return_a_purged_record(items):
        (world,) = worlds
        first, timeline = world.processes["n1"], world.timeline
        head = first.node.keyspaces["default"].engine_head(0)
        key, record = next(iter(first.engine.scan(head + b"expiring-", head + b"expiring.")))

        def is_purged():
            return all(each.engine.multi_get([key]) == [None] for each in world.processes.values())

        def return_record():
            first.node.modes["ap"]._replica.merge_in_intact([key], [record], Effects())
            returned.append(not is_purged())

        timeline.run(20, until=is_purged)
        assert is_purged()
        read_all(items)
        timeline.at(timeline.now + CLIENT_TIMEOUT_SECONDS + 0.499, return_record)

    monkeypatch.setattr(Items, "read_all", read_and_return_a_purged_record)
    assert run_plan(PLAN, watch=worlds.append).failed() == []
    assert returned == [True]
