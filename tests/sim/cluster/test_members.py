"""Nodes join, leave and are force-removed in a running cluster. No data is lost, and former members serve no data."""

from typing import cast

import pytest

from kvbus.node.assembly import has_keys
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus_modes.cp.mode import CpMode
from kvbus_modes.cp.raft import snapshots
from kvbus_modes.cp.rebalancing.target import IncomingReplica
from tests.sim.support.membership import KEYS, SPACES, end_moves, missing, world_of, write
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.raft_logs import limit_logs


def held(world: World, name: str) -> list[str]:
    """Return the keyspaces for which a node stores data, and "log" if it stores a Raft log."""
    engine = world.processes[name].engine
    found = [each for each, keyspace in SPACES.items() if has_keys(engine, keyspace, 8)]
    return found + ["log"] * any(engine.raft_log.last_index(number) for number in engine.raft_log.groups())


def test_a_fourth_node_joins_and_another_one_leaves_and_nothing_is_lost() -> None:
    world = world_of(3, 0)
    write(world, "n1", b"1")
    world.join("n4")
    world.timeline.run(30, until=lambda: "n4" in world.processes and world.processes["n4"].is_up)
    write(world, "n2", b"2")
    end_moves(world)
    assert held(world, "n4") == ["default", "agreed", "log"]
    assert missing(world, "n4", b"2") == []
    assert ask(world, "n1", "admin.leave", name="n2")["ok"]
    write(world, "n3", b"3")
    end_moves(world)
    assert world.members() == ["n1", "n3", "n4"]
    assert missing(world, "n4", b"3") == []
    world.timeline.run(2)
    assert held(world, "n2") == []
    for keyspace in SPACES:
        code, message = refusal(ask(world, "n2", "get", ks=keyspace, key=b"k1"))
        assert (code, "no longer a member of the cluster" in message) == ("shutting_down", True)


def test_node_force_removed_while_isolated_serves_no_reads_after_the_heal() -> None:
    world = world_of(4, 3)
    # The first topology change needs all members.
    assert ask(world, "n1", "admin.weigh", name="n1", weight=1.1)["ok"]
    write(world, "n1", b"1")
    end_moves(world)
    world.partition("n4 | n1,n2,n3")
    world.timeline.run(3)
    assert ask(world, "n1", "admin.leave", name="n4", lost=True)["ok"]
    end_moves(world)
    write(world, "n2", b"2")
    world.heal()
    world.timeline.run(10)
    for keyspace in SPACES:
        assert not ask(world, "n4", "get", ks=keyspace, key=b"k1")["ok"]
    assert missing(world, "n3", b"2") == []
    assert world.members() == ["n1", "n2", "n3"]


def test_minority_rejects_membership_changes_but_serves_ap_keyspaces() -> None:
    world = world_of(3, 4)
    write(world, "n1", b"1")
    assert ask(world, "n1", "admin.weigh", name="n1", weight=2.0)["ok"]
    world.timeline.run(5)
    world.partition("n3 | n1,n2")
    world.timeline.run(3)
    code, message = refusal(ask(world, "n3", "admin.leave", name="n1", lost=True))
    assert (code, "nothing was changed" in message) == ("no_quorum", True)
    assert ask(world, "n3", "get", ks="default", key=b"k1")["values"] == [b"1"]
    assert ask(world, "n3", "put", ks="default", key=b"k1", value=b"2")["ok"]
    assert world.members() == ["n1", "n2", "n3"]


@pytest.mark.parametrize("seed", range(2))
def test_move_resumes_after_its_target_and_source_crash(seed: int) -> None:
    world = world_of(3, 10 + seed)
    write(world, "n1", b"1")
    world.join("n4")
    world.timeline.run(30, until=lambda: bool(world.topology.state.moves))
    sources = [move.source for move in world.topology.state.moves.values() if move.source is not None]
    source = world.name_of(sources[0])
    for name in ("n4", source):
        world.kill(name)
        world.timeline.run(1)
        world.start(name)
        world.timeline.run(0.4)
    end_moves(world)
    assert missing(world, "n4", b"1") == []
    assert missing(world, source, b"1") == []


def test_replicas_that_move_back_to_a_node_that_was_down_are_complete() -> None:
    world = world_of(4, 20)
    write(world, "n1", b"1")
    assert ask(world, "n1", "admin.weigh", name="n4", weight=0.2)["ok"]
    world.timeline.run(60, until=lambda: bool(world.topology.state.moves))
    world.timeline.run(60, until=lambda: not world.is_rebalancing())
    # The replicas that n4 has transferred are still on its disk.
    world.kill("n4")
    write(world, "n2", b"2")
    assert ask(world, "n1", "admin.weigh", name="n4", weight=1.0)["ok"]
    world.start("n4")
    end_moves(world)
    assert "n4" in {name for keyspace in SPACES for key in KEYS for name in world.owners(keyspace, key)}
    assert missing(world, "n4", b"2") == []


def test_move_loses_nothing_if_the_source_is_emptied_during_it() -> None:
    world = world_of(3, 30)
    write(world, "n1", b"1")
    # The incarnation of a new data directory comes from the clock and must be later than the node's last start.
    world.timeline.run(20)
    world.join("n4")
    world.timeline.run(30, until=lambda: bool(world.topology.state.moves))
    source = next(world.name_of(move.source) for move in world.topology.state.moves.values() if move.source is not None)
    world.kill(source)
    world.processes[source].disk = MemoryDisk()
    world.start(source)
    end_moves(world)
    world.settle()
    assert missing(world, "n4", b"1") == []
    assert missing(world, source, b"1") == []


@pytest.mark.parametrize("end", ["taker", "giver"])
def test_interrupted_snapshot_transfer_to_a_new_owner_restarts(monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    limit_logs(monkeypatch, 10_000)
    monkeypatch.setattr(snapshots, "_PART_BYTES", 3000)
    world = world_of(3, 40)
    write(world, "n1", bytes(1000))
    write(world, "n1", bytes(1001))
    world.join("n4")
    world.timeline.run(30, until=lambda: "n4" in world.processes and world.processes["n4"].is_up)

    def copies() -> dict[int, IncomingReplica]:
        return cast("CpMode", world.processes["n4"].node.modes["cp"])._replicas.rebalancer.target.transfers

    world.timeline.run(30, until=lambda: any(copy.parts > 1 for copy in copies().values()))
    copy = next(copy for copy in copies().values() if copy.parts > 1)
    assert copy.source is not None
    name = "n4" if end == "taker" else world.name_of(copy.source)
    world.kill(name)
    world.timeline.run(1)
    world.start(name)
    end_moves(world)
    assert missing(world, "n4", bytes(1001)) == []
