"""Who is alive: nodes gossip about heartbeats, and two of them must miss a member before it is down."""

from __future__ import annotations

from functools import partial
from random import Random
from statistics import median
from typing import Any

import pytest

from kvbus.core.membership.failure_detector import Verdict
from kvbus.core.membership.gossip import Gossip
from kvbus.core.topology import Member, Topology
from kvbus.core.types import NodeIndex
from kvbus.sim.network import BadLine
from kvbus.sim.timeline import Timeline
from kvbus.sim.world import World
from tests.sim.world import World as Bench


def views(world: World, member: str) -> dict[str, tuple[str, list[str]]]:
    """Return what each node that is up thinks of a member, and by whose word."""
    index = world.topology.index[member]
    found: dict[str, tuple[str, list[str]]] = {}
    for name, process in world.processes.items():
        if process.is_up:
            status, witnesses = process.node.gossip.verdicts(world.topology)[index]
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


def test_a_killed_node_is_down_by_the_word_of_all_others_and_up_when_it_is_back() -> None:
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


def test_of_three_nodes_the_two_that_are_left_can_witness() -> None:
    world = settled(3)
    world.kill("n2")
    world.timeline.run(10)
    assert views(world, "n2") == dict.fromkeys(["n1", "n3"], ("down", ["n1", "n3"]))


def test_the_word_of_a_witness_that_is_gone_does_not_count() -> None:
    world = settled(3)
    world.kill("n2")
    world.timeline.run(10)
    world.kill("n3")
    world.timeline.run(10)
    assert views(world, "n2") == {"n1": ("suspect", ["n1"])}
    assert views(world, "n3") == {"n1": ("suspect", ["n1"])}


@pytest.mark.parametrize("seed", range(5))
def test_one_cut_link_among_five_nodes_makes_nobody_suspect(seed: int) -> None:
    world = settled(5, seed)
    world.partition("n1,n3,n4,n5 | n2,n3,n4,n5")
    for _ in range(60):
        world.timeline.run(0.5)
        assert all_up(world)


def test_a_node_that_is_cut_off_suspects_all_and_is_believed_by_nobody() -> None:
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


def test_a_paused_node_comes_back_and_suspects_nobody() -> None:
    world = settled(5)
    world.pause("n4")
    world.timeline.run(30)
    assert statuses(world, "n4")["n1"] == "down"
    world.resume("n4")
    for _ in range(40):
        world.timeline.run(0.25)
        assert [statuses(world, member)["n4"] for member in world.names] == ["up"] * 5
    assert all_up(world)


def test_lost_and_late_messages_make_nobody_down() -> None:
    world = settled(5)
    ways = [(a, b) for a in world.names for b in world.names if a != b]
    world.rule(ways, BadLine(loss=0.2, duplicate=0.2, overtake=0.2, delay=0.5, jitter=0.5))
    for _ in range(60):
        world.timeline.run(1)
        assert all("down" not in statuses(world, member).values() for member in world.names)


def test_a_member_that_does_not_gossip_is_up_while_there_is_a_link_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(3)
    monkeypatch.setattr(world.processes["n3"].node.gossip, "spread", lambda topology, linked: [])
    world.timeline.run(20)
    assert all_up(world)
    world.kill("n3")
    world.timeline.run(10)
    assert views(world, "n3") == dict.fromkeys(["n1", "n2"], ("down", ["n1", "n2"]))


def test_a_process_that_no_peer_accepts_does_not_speak_for_its_member() -> None:
    bench = Bench(3)
    bench.nodes[1].links.rejected_reason = "is an older start"
    bench.deliver(1, lambda tick: tick.jobs.append("gossip"))
    assert bench.nodes[1].gossip.rounds_total == 0


def test_what_is_no_digest_is_counted_and_dropped() -> None:
    bench = Bench(3)
    bench.deliver(0, lambda tick: tick.gossip.extend([b"", b"\1" * 100]))
    assert bench.nodes[0].metrics.peer_protocol_errors_total == 2
    bench.deliver(1, lambda tick: tick.jobs.append("gossip"))
    bench.time.run(1)
    assert bench.nodes[0].metrics.peer_protocol_errors_total == 2


def as_it_is(digest: Any) -> Any:
    """Take the place of the codec, which would cost more than all else here."""
    return digest


def rounds_until_all_know(nodes: int, seed: int) -> float:
    """Let one of ``nodes`` crash; return after how many rounds all others take it for down.

    Each round takes a second, begun by each node at an instant of its own; a message takes up to 50 ms.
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
        for topic, frame in machines[i].spread(topology, (1 << nodes) - 1):
            receiver = machines[topology.index[topic.decode()]]
            time.at(time.now + rng.random() * 0.05, partial(receiver.receive, [frame]))
        time.at(time.now + 1, partial(make_round, i))

    for i in range(nodes):
        time.at(rng.random(), partial(make_round, i))
    time.run(15)
    assert {machine.verdicts(topology)[NodeIndex(0)] for machine in machines[1:]} == {Verdict("up", ())}
    crashed[0], crashed_at = None, time.now

    def all_know() -> bool:
        return all(machine.verdicts(topology)[NodeIndex(0)].status == "down" for machine in machines[1:])

    while not all_know():
        time.run(0.25)
    return time.now - crashed_at


def test_a_hundred_nodes_know_of_a_crash_within_twelve_rounds() -> None:
    assert median(rounds_until_all_know(100, seed) for seed in range(5)) <= 12
