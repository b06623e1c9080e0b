"""Failure detection by gossip. A member is marked down only when two nodes miss its heartbeats."""

from functools import partial
from random import Random
from statistics import median
from typing import Any

import pytest

from kvbus.cluster.gossip import Gossip
from kvbus.core.topology import Member, Topology
from kvbus.core.topology.member import MemberHealth
from kvbus.core.types import NodeIndex
from kvbus.sim.network import BadLine
from kvbus.sim.timeline import Timeline
from kvbus.sim.world import World
from tests.sim.support.bench import Bench

pytestmark = pytest.mark.tier("nightly")


def views(world: World, member: str) -> dict[str, tuple[str, list[str]]]:
    """Return the status of ``member`` and the witnesses for that status, as seen by each running node."""
    index = world.topology.index[member]
    found: dict[str, tuple[str, list[str]]] = {}
    for name, process in world.processes.items():
        if process.is_up:
            status, witnesses = process.node.gossip.member_health(world.topology)[index]
            found[name] = status, [world.name_of(witness) for witness in witnesses]
    return found


def statuses(world: World, member: str) -> dict[str, str]:
    return {name: status for name, (status, _) in views(world, member).items()}


def all_up(world: World) -> bool:
    return all(status == "up" for member in world.names for status in statuses(world, member).values())


def settled(nodes: int, seed: int = 1) -> World:
    world = World(nodes, seed=seed)
    world.timeline.run(10)
    assert all_up(world)
    return world


def test_killed_node_is_marked_down_by_all_others_and_up_after_restart() -> None:
    world = settled(5)
    world.kill("n3")
    world.timeline.run(5)
    assert statuses(world, "n3") == dict.fromkeys(["n1", "n2", "n4", "n5"], "up")
    world.timeline.run(5)
    others = ["n1", "n2", "n4", "n5"]
    assert views(world, "n3") == dict.fromkeys(others, ("down", others))
    world.start("n3")
    world.settle()
    for _ in range(40):
        assert all_up(world)
        world.timeline.run(0.25)


def test_two_of_three_nodes_can_mark_the_third_down() -> None:
    world = settled(3)
    world.kill("n2")
    world.timeline.run(10)
    assert views(world, "n2") == dict.fromkeys(["n1", "n3"], ("down", ["n1", "n3"]))


def test_report_of_a_dead_witness_does_not_count() -> None:
    world = settled(3)
    world.kill("n2")
    world.timeline.run(10)
    world.kill("n3")
    world.timeline.run(10)
    assert views(world, "n2") == {"n1": ("suspect", ["n1"])}
    assert views(world, "n3") == {"n1": ("suspect", ["n1"])}


@pytest.mark.parametrize("seed", range(5))
def test_one_failed_link_among_five_nodes_makes_no_node_suspect(seed: int) -> None:
    world = settled(5, seed)
    world.partition("n1,n3,n4,n5 | n2,n3,n4,n5")
    for _ in range(60):
        world.timeline.run(0.5)
        assert all_up(world)


def test_isolated_node_suspects_all_peers_but_does_not_convince_them() -> None:
    world = settled(5)
    world.partition("n1")
    world.timeline.run(15)
    assert statuses(world, "n1") == dict.fromkeys(["n2", "n3", "n4", "n5"], "down") | {"n1": "up"}
    for member in ("n2", "n3", "n4", "n5"):
        assert views(world, member)["n1"] == ("suspect", ["n1"])
    world.heal()
    for _ in range(40):
        world.timeline.run(0.25)
        assert all(statuses(world, member)["n5"] == "up" for member in ("n2", "n3", "n4"))
    assert all_up(world)


def test_resumed_node_is_marked_up_and_suspects_no_peer() -> None:
    world = settled(5)
    world.pause("n4")
    world.timeline.run(30)
    assert statuses(world, "n4")["n1"] == "down"
    world.resume("n4")
    for _ in range(40):
        world.timeline.run(0.25)
        assert [statuses(world, member)["n4"] for member in world.names] == ["up"] * 5
    assert all_up(world)


def test_lost_and_delayed_messages_mark_no_node_down() -> None:
    world = settled(5)
    ways = [(a, b) for a in world.names for b in world.names if a != b]
    world.rule(ways, BadLine(loss=0.2, duplicate=0.2, overtake=0.2, delay=0.5, jitter=0.5))
    for _ in range(60):
        world.timeline.run(1)
        assert all("down" not in statuses(world, member).values() for member in world.names)


def test_a_member_that_does_not_gossip_is_up_while_there_is_a_link_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(3)
    monkeypatch.setattr(world.processes["n3"].node.gossip, "run_round", lambda topology, linked: [])
    world.timeline.run(20)
    assert all_up(world)
    world.kill("n3")
    world.timeline.run(10)
    assert views(world, "n3") == dict.fromkeys(["n1", "n2"], ("down", ["n1", "n2"]))


def test_process_rejected_by_its_peers_does_not_gossip() -> None:
    bench = Bench(3)
    bench.nodes[1].links.rejected_reason = "is an older start"
    bench.deliver(1, lambda tick: tick.jobs.append("gossip"))
    assert bench.nodes[1].gossip.rounds_total == 0


def test_malformed_digest_is_counted_and_dropped() -> None:
    bench = Bench(3)
    bench.deliver(0, lambda tick: tick.gossip.extend([b"", b"\1" * 100]))
    assert bench.nodes[0].metrics.peer_protocol_errors_total == 2
    bench.deliver(1, lambda tick: tick.jobs.append("gossip"))
    bench.time.run(1)
    assert bench.nodes[0].metrics.peer_protocol_errors_total == 2


def as_it_is(digest: Any) -> Any:
    """Replace the codec, which would otherwise dominate the run time of the test."""
    return digest


def rounds_until_all_know(nodes: int, seed: int) -> float:
    """Crash one of ``nodes`` nodes, and return the number of rounds until all other nodes consider it down.

    A round lasts one second, and each node starts its rounds at a random offset. A message takes up to 50 ms.
    """
    rng, time = Random(seed), Timeline()
    members = [Member(name=f"n{i}", client="", peer="", gossip="") for i in range(nodes)]
    topology = Topology.first(members=members, partitions=1, replicas=1)
    machines = [
        Gossip(me=NodeIndex(i), incarnation=1, rng=Random(f"{seed} {i}"), encode=as_it_is, decode=as_it_is)
        for i in range(nodes)
    ]
    crashed: dict[int, None] = {}

    def make_round(i: int) -> None:
        if i in crashed:
            return
        for topic, frame in machines[i].run_round(topology, (1 << nodes) - 1):
            receiver = machines[topology.index[topic.decode()]]
            time.at(time.now + rng.random() * 0.05, partial(receiver.receive, [frame], 0))
        time.at(time.now + 1, partial(make_round, i))

    for i in range(nodes):
        time.at(rng.random(), partial(make_round, i))
    time.run(15)
    assert {machine.member_health(topology)[NodeIndex(0)] for machine in machines[1:]} == {MemberHealth("up", ())}
    crashed[0], crashed_at = None, time.now

    def all_know() -> bool:
        return all(machine.member_health(topology)[NodeIndex(0)].status == "down" for machine in machines[1:])

    while not all_know():
        time.run(0.25)
    return time.now - crashed_at


def test_hundred_nodes_detect_a_crash_within_twelve_rounds() -> None:
    assert median(rounds_until_all_know(100, seed) for seed in range(5)) <= 12
