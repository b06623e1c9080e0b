"""Members are force-removed, emptied or decommissioned during a rebalance, which still restores all replicas."""

from collections.abc import Mapping
from random import Random

import pytest

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.features import FEATURES
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from tests.sim.support.membership import KEYS, SPACES, changed_before, end_moves, missing, world_of, write
from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


def assert_each_can_be_spared(world: World, value: bytes) -> None:
    end_moves(world)
    world.settle()
    for name in world.members():
        world.kill(name)
        world.timeline.run(5)
        assert missing(world, next(each for each in world.members() if each != name), value) == []
        world.start(name)
        world.settle()


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("end", ["target", "source"])
def test_move_finishes_when_source_or_target_is_force_removed_during_takeover(end: str, seed: int) -> None:
    world = changed_before(4, seed)
    world.join("n5")
    world.timeline.run(60, until=lambda: bool(world.topology.state.moves))
    name = world.name_of(getattr(Random(seed).choice(list(world.topology.state.moves.values())), end))
    world.timeline.run(seed * 0.01)
    world.kill(name)
    world.timeline.run(3)
    order(world, "n2" if name == "n1" else "n1", "leave", name=name, lost=True)
    assert_each_can_be_spared(world, b"1")


@pytest.mark.parametrize("seed", range(2))
def test_dead_node_that_is_being_decommissioned_can_be_force_removed(seed: int) -> None:
    world = changed_before(4, seed)
    world.kill("n4")
    world.timeline.run(5)
    order(world, "n1", "leave", name="n4")
    world.timeline.run(3)
    order(world, "n1", "leave", name="n4", lost=True)
    assert_each_can_be_spared(world, b"1")


def test_decommission_is_cancelled_if_a_force_removal_leaves_too_few_nodes() -> None:
    world = changed_before(4, 1)
    order(world, "n1", "leave", name="n3")
    world.kill("n4")
    order(world, "n1", "leave", name="n4", lost=True)
    assert_each_can_be_spared(world, b"1")
    assert world.members() == ["n1", "n2", "n3"]


def test_node_that_dies_right_after_the_first_change_can_be_force_removed() -> None:
    world = world_of(4, 1)
    order(world, "n1", "weigh", name="n1", weight=1.001)
    assert world.topology.epoch == 2
    assert all(entry.voter for entry in world.topology.state.entries)
    world.kill("n3")
    world.timeline.run(5)
    order(world, "n4", "leave", name="n3", lost=True)
    end_moves(world)


@pytest.mark.parametrize(("nodes", "seed"), [(5, 0), (5, 1), (6, 2)])
def test_two_lost_nodes_of_an_unchanged_cluster_need_force_to_be_removed(nodes: int, seed: int) -> None:
    world = settled_world(nodes, seed=seed, keyspaces=SPACES, partitions=16, raft_groups=8)
    write(world, "n1", b"1")
    world.settle()
    lost = next(world.owners("agreed", key) for key in KEYS if "n1" not in world.owners("agreed", key))[:2]
    for name in lost:
        world.kill(name)
    world.timeline.run(3)
    names = ",".join(sorted(lost))
    for name in (lost[0], names):
        assert "--force" in refusal(ask(world, "n1", "admin.leave", name=name, lost=True))[1]
    for name in lost if seed else [names]:
        order(world, "n1", "leave", name=name, lost=True, force=True)
    assert_each_can_be_spared(world, b"1")


def test_lost_data_centre_is_force_removed_and_rebuilt() -> None:
    world = with_a_witness()
    write(world, "n1", b"1")
    world.kill("n3")
    world.kill("n4")
    world.timeline.run(8)
    order(world, "n1", "leave", name="n3,n4", lost=True)
    end_moves(world)
    write(world, "n2", b"2")
    for name in ("n6", "n7"):
        world.join(name)
        world.timeline.run(10)
        end_moves(world)
    world.settle()
    world.kill("n1")
    world.kill("n2")
    world.timeline.run(5)
    assert missing(world, "n6", b"2") == []


def with_a_witness(copies: int = 2) -> World:
    spaces = {name: Keyspace(name=name, mode=each.mode, n=2 * copies) for name, each in SPACES.items()}
    sites = Sites.of({"east": copies, "west": copies, "north": "witness"})
    return settled_world(2 * copies + 1, seed=1, keyspaces=spaces, sites=sites)


def test_larger_data_centre_can_be_force_removed() -> None:
    world = with_a_witness()
    world.join("n6")
    world.timeline.run(10)
    end_moves(world)
    write(world, "n1", b"1")
    world.settle()
    for name in ("n1", "n2", "n6"):
        world.kill(name)
    world.timeline.run(8)
    order(world, "n3", "leave", name="n1,n2,n6", lost=True)
    end_moves(world)
    assert {frozenset(map(world.name_of, row)) for row in world.topology.owners} == {frozenset({"n3", "n4"})}
    assert missing(world, "n3", b"1") == []


@pytest.mark.parametrize(("east", "west", "witness"), [("n1", "n2", "n3"), ("n1,n2", "n3,n4", "n5")])
def test_removing_a_data_centre_needs_force_while_the_other_lacks_its_writes(
    monkeypatch: pytest.MonkeyPatch, east: str, west: str, witness: str
) -> None:
    limit_logs(monkeypatch, 10_000)
    world = with_a_witness(len(east.split(",")))
    world.partition(f"{west} | {east},{witness}")
    world.timeline.run(5)
    for size in (1000, 1001, 1002):
        write(world, "n1", bytes(size))
    for name in east.split(","):
        world.kill(name)
    world.heal()
    world.timeline.run(10)
    assert "--force" in refusal(ask(world, west[:2], "admin.leave", name=east, lost=True))[1]
    order(world, west[:2], "leave", name=east, lost=True, force=True)
    world.kill(witness)
    world.processes[witness].disk = MemoryDisk()
    world.start(witness)
    world.timeline.run(20)
    write(world, west[:2], b"2")


def test_data_centre_keeps_at_least_as_many_nodes_as_replicas() -> None:
    world = with_a_witness()
    world.join("n6")
    world.timeline.run(10)
    end_moves(world)
    assert "3 replicas" in refusal(ask(world, "n1", "admin.leave", name="n4"))[1]
    world.kill("n4")
    world.timeline.run(3)
    moved = ask(
        world,
        "n1",
        "admin.join",
        name="n4",
        client="c",
        peer="p",
        gossip="g",
        voter="v",
        features=[*FEATURES],
        dc="east",
    )
    assert 'dc = "west"' in refusal(moved)[1]


def test_source_of_a_moving_sole_replica_cannot_be_force_removed() -> None:
    world = settled_world(3, seed=1, replicas=1, partitions=8)
    order(world, "n1", "leave", name="n3")
    world.timeline.run(60, until=lambda: bool(world.topology.state.moves))
    world.kill("n3")
    world.timeline.run(3)
    assert "only replica" in refusal(ask(world, "n1", "admin.leave", name="n3", lost=True))[1]


def test_target_of_a_rebuilding_source_counts_only_after_syncing_with_all_owners(monkeypatch) -> None:
    # The target takes the replica over although an owner is down.
    monkeypatch.setattr("kvbus.identity.loss_rules.PartitionEvidence.may_take_over", lambda *arguments: True)
    world = settled_world(5, seed=1, partitions=8)
    order(world, "n1", "weigh", name="n1", weight=1.001)
    end_moves(world)
    keys = [b"%d" % each for each in range(200) if {*world.owners("default", b"%d" % each)} >= {"n1", "n2"}]
    third = next(name for name in world.owners("default", keys[0]) if name not in ("n1", "n2"))
    keys = [key for key in keys if third in world.owners("default", key)]
    world.client("n1").put_many(dict.fromkeys(keys, b"old"), w=3)
    world.timeline.run(20)
    world.kill(third)
    world.client("n1").put_many(dict.fromkeys(keys, b"new"), w=2)
    world.kill("n1")
    world.kill("n2")
    world.processes["n1"].disk = MemoryDisk()
    world.start(third)
    world.start("n1")
    world.timeline.run(5)
    order(world, third, "leave", name="n1")
    world.timeline.run(45)
    assert "n1" not in world.owners("default", keys[0])
    assert {str(ask(world, third, "get", key=key, pr=2).get("values")) for key in keys[:3]} == {"None"}
    world.start("n2")
    end_moves(world)
    assert ask(world, third, "get", key=keys[0], pr=2)["values"] == [b"new"]


def test_scans_succeed_while_all_owners_transfer_partitions() -> None:
    world = changed_before(3, 2)
    client, found = world.open_plain_client("n1"), list[object]()

    def scan(reply: Mapping[str, object] | None = None) -> None:
        found.extend([] if reply is None else [reply.get("error") or reply.get("degraded")])
        client.ask({"op": "scan", "r": 2}, scan, patience=6)

    world.join("n4")
    world.timeline.run(30, until=lambda: "n4" in world.processes)
    for _ in range(3):
        scan()
    end_moves(world)
    assert {*map(str, found)} == {"None"}


def test_repair_waits_for_no_node_that_has_left() -> None:
    world = changed_before(4, 1)
    order(world, "n1", "leave", name="n4")
    end_moves(world)
    assert ask(world, "n1", "admin.repair")["unreached"] == []


def test_one_node_grows_to_three_under_a_read_only_load() -> None:
    world = settled_world(
        1, seed=1, keyspaces={"default": Keyspace(name="default", mode="cp")}, partitions=8, grows=True
    )
    client = world.open_plain_client("n1")

    def read(reply: object = None) -> None:
        client.ask({"op": "get", "key": b"%d" % world.rng.randrange(50), "receipt": True}, read, patience=6)

    world.timeline.run(1)
    read()
    for name in ("n2", "n3"):
        world.join(name)
        world.timeline.run(5)
    assert not world.is_rebalancing()
    assert all(process.node.is_ready() for process in world.processes.values())


@pytest.mark.parametrize("keyspace", SPACES)
def test_decommissioned_node_replies_to_all_in_flight_requests(keyspace: str) -> None:
    world = changed_before(4, 1)
    client, codes = world.open_plain_client("n4"), set[str]()

    def put(reply: Mapping[str, object] | None = None) -> None:
        if reply is not None:
            codes.add("ok" if reply["ok"] else refusal(reply)[0])
        if reply is None or reply["ok"]:
            client.ask({"op": "put", "ks": keyspace, "key": world.rng.randbytes(1), "value": b"2"}, put, patience=6)

    order(world, "n1", "leave", name="n4")
    for _ in range(4):
        put()
    end_moves(world)
    world.timeline.run(7)
    assert codes == {"ok", "shutting_down"}


@pytest.mark.parametrize(
    ("fields", "fix"),
    [
        ({"cluster": "staging"}, "[cluster] name"),
        ({"leader_dc": "east"}, "omit leader_dc"),
        ({"keyspaces": {"default": "ap"}}, '[keyspaces.agreed] is missing on n4 but has mode = "cp"'),
    ],
)
def test_node_with_incompatible_configuration_cannot_join(fields: dict[str, object], fix: str) -> None:
    world = world_of(3, 1)
    reply = ask(
        world,
        "n1",
        "admin.join",
        name="n4",
        client="c",
        peer="p",
        gossip="g",
        voter="v",
        features=[*FEATURES],
        **fields,
    )
    assert fix in refusal(reply)[1]
    assert world.members() == ["n1", "n2", "n3"]
