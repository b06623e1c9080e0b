"""A leader transfer loses no write."""

from typing import Any

from kvbus.core.keyspace import Keyspace
from tests.sim.support.operated_cluster import OperatedCluster
from tests.sim.support.surveys import led_by
from tests.sim.support.worlds import settled_world


def test_leader_that_stops_under_writes_transfers_leadership_and_all_writes_succeed() -> None:
    world = settled_world(3, keyspaces={"default": Keyspace(name="default", mode="cp")}, partitions=1, run_seconds=10)
    modes: dict[str, Any] = {name: process.node.modes["cp"] for name, process in world.processes.items()}
    (leader,) = [name for name, mode in modes.items() if mode.groups[0].leader_state]
    clients = [world.open_plain_client(name) for name in world.names if name != leader]
    world.timeline.run(1)
    outcomes: list[str] = []
    asked = [0]

    def put(client: Any, is_over: float) -> None:
        if world.timeline.now < is_over:
            asked[0] += 1
            fields = {"op": "put", "key": b"%d" % (asked[0] % 40), "value": b"v", "deadline_ms": 5000}
            client.ask(fields, lambda reply: settled(client, is_over, reply), patience=8.0)

    def settled(client: Any, is_over: float, reply: Any) -> None:
        outcomes.append("none" if reply is None else "ok" if reply["ok"] else reply["error"]["code"])
        put(client, is_over)

    for client in clients:
        for _ in range(30):
            put(client, world.timeline.now + 1)
    world.timeline.run(0.3)
    world.stop(leader)
    begun = world.timeline.now
    world.timeline.run(10, until=lambda: not world.processes[leader].is_up)
    assert world.timeline.now - begun < 1
    world.timeline.run(9)
    assert set(outcomes) == {"ok"}
    assert len(outcomes) == asked[0] > 1_000


def test_witness_hands_a_group_to_its_only_owner():
    cluster = OperatedCluster("east=1,west=1,north=witness", {"default": "cp"})
    cluster.await_ready()
    cluster.world.kill("n2")
    assert not cluster.admin("leave", name="n2", lost=True)
    cluster.await_rebalance()
    cluster.world.kill("n1")
    cluster.run(5)
    cluster.world.start("n1")
    cluster.run(10)
    assert [cluster.node(name).stats()["cp_leaders"] for name in ("n1", "n3")] == [4, 0]


def test_member_that_restarts_after_the_crash_of_another_does_not_take_all_groups() -> None:
    """The restarted member has forgotten the crash, but that does not make its links better than the others'."""
    keyspaces = {"default": Keyspace(name="default", mode="cp")}
    world = settled_world(3, seed=0, partitions=16, raft_groups=16, keyspaces=keyspaces, run_seconds=12)
    for name, end in (("n1", world.kill), ("n2", world.stop)):
        end(name)
        world.timeline.run(4)
        world.start(name)
        world.timeline.run(5)
    world.timeline.run(10)
    assert led_by(world, "n3") > 0
