"""Paxos decides one topology document per epoch despite lost, duplicated or late messages and lost state."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from kvbus.cluster.paxos import DOCUMENT, PREPARE, Change, Paxos, PaxosState, announcement_frame
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import add_member, force_remove_members, set_weight
from kvbus.core.topology.document import Document, decode_document
from kvbus.core.types import NodeIndex
from kvbus.errors import ClientError, NoQuorum
from tests.unit.core.members import member

Outcome = list[Document | ClientError]


def first(nodes: int) -> Document:
    members = [member(f"n{i}") for i in range(nodes)]
    return Topology.first(members=members, partitions=1, replicas=3).state


class Cluster:
    """Nodes whose messages are reordered, duplicated or lost. ``decided`` maps each epoch to its learnt document."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.rng, self.now = Random(seed), 0.0
        self.under_way: list[tuple[int, int, bytes]] = []
        self.decided: dict[int, Document] = {}
        self.states = {i: PaxosState(document=first(nodes), voter=f"v{i}") for i in range(nodes)}
        self.nodes = {i: self.start(i) for i in range(nodes)}
        self.loss = 0.0
        self.cut_off: int | None = None

    def start(self, i: int) -> Paxos:
        return Paxos(NodeIndex(i), self.states[i], partial(self.save, i), Random(f"{i} {self.rng.random()}"))

    def save(self, i: int, state: PaxosState) -> bool:
        if self.loss and self.rng.random() < 0.05:
            return False
        self.states[i] = state
        assert self.decided.setdefault(state.document.epoch, state.document) == state.document
        return True

    def send(self, sender: int, to: int, frame: bytes) -> None:
        if self.cut_off in (sender, to):
            return
        if frame[0] == PREPARE:
            # A node puts its document ahead of its frames for a peer that may lack it.
            self.send(sender, to, announcement_frame(self.nodes[sender].state.document))
        for _ in range(self.rng.choice([1, 1, 1, 2])):
            if self.rng.random() >= self.loss:
                self.under_way.append((sender, to, frame))

    def step(self) -> None:
        self.now += self.rng.uniform(0, 0.1)
        for _ in range(self.rng.randint(0, len(self.under_way))):
            sender, to, frame = self.under_way.pop(self.rng.randrange(len(self.under_way)))
            node = self.nodes[to]
            if frame[0] == DOCUMENT:
                node.learn(decode_document(frame[1:]))
            else:
                node.receive(NodeIndex(sender), frame, self.now, partial(self.send, to))
        for i, node in self.nodes.items():
            node.poll(self.now, partial(self.send, i))

    def ask(self, i: int, apply: Callable[[Document], Document], deadline: float = 1e9) -> Outcome:
        outcome: Outcome = []
        self.nodes[i].changes.append(Change(apply, outcome.append, deadline))
        return outcome


def run(cluster: Cluster, outcomes: list[Outcome]) -> None:
    for _ in range(4000):
        cluster.step()
        if all(outcomes):
            return
    raise AssertionError("no end")


@pytest.mark.parametrize("seed", range(6))
def test_each_epoch_has_one_document_and_every_change_is_applied(seed: int) -> None:
    cluster = Cluster(3 + seed % 3, seed)
    rng = cluster.rng
    outcomes = [cluster.ask(0, lambda document: set_weight(document, "n0", 2.0))]
    run(cluster, outcomes)
    # From now on each member is identified by its voter id, and a minority may lose its Paxos state.
    assert [entry.voter for entry in cluster.decided[2].entries] == [f"v{i}" for i in cluster.nodes]
    cluster.loss = 0.2
    for round_ in range(5):
        i = rng.randrange(len(cluster.nodes))
        outcomes.append(cluster.ask(i, partial(set_weight, name=f"n{i}", weight=round_ + 2.0)))
        for _ in range(rng.randint(0, 20)):
            cluster.step()
        broken = rng.randrange(len(cluster.nodes))
        if not cluster.nodes[broken].changes:
            if rng.random() < 0.5:
                cluster.states[broken] = PaxosState(document=first(len(cluster.nodes)), voter=f"v{broken} {round_}")
            cluster.nodes[broken] = cluster.start(broken)
            voter = cluster.states[broken].voter
            outcomes.append(cluster.ask(broken, partial(add_member, member=member(f"n{broken}"), voter=voter)))
        run(cluster, outcomes)
    assert len(cluster.decided) > 5


def test_first_change_needs_all_members_and_names_the_unresponsive_ones() -> None:
    cluster = Cluster(3, 1)
    asked: set[int] = set()
    node = cluster.nodes[0]
    outcome = cluster.ask(0, lambda document: set_weight(document, "n1", 2.0), deadline=5.0)
    for tenth in range(60):
        node.poll(tenth / 10, lambda to, frame: asked.add(to))
    assert asked == {1, 2}
    (refusal,) = outcome
    assert isinstance(refusal, NoQuorum)
    assert "needs all members, as it is the first one, and n1, n2 did not answer" in str(refusal)
    assert cluster.states[0].document.epoch == 1


def test_member_removed_or_replaced_by_the_first_change_need_not_agree() -> None:
    for change in (
        lambda document: force_remove_members(document, "n2"),
        lambda document: add_member(document, replace(member("n2"), peer="elsewhere"), "another"),
    ):
        cluster = Cluster(3, 1)
        cluster.cut_off = 2
        run(cluster, [cluster.ask(0, change)])
        assert max(cluster.decided) == 2


@pytest.mark.parametrize(
    ("nodes", "change"),
    [(3, partial(set_weight, name="n2", weight=2.0)), (2, partial(force_remove_members, name="n1"))],
)
def test_any_other_first_change_needs_all_members(nodes: int, change: Callable[[Document], Document]) -> None:
    cluster = Cluster(nodes, 1)
    cluster.cut_off = nodes - 1
    outcomes = [cluster.ask(0, change, deadline=5.0)]
    run(cluster, outcomes)
    assert isinstance(outcomes[0][0], NoQuorum)


@pytest.mark.parametrize("seed", range(6))
def test_members_that_force_remove_each_other_decide_one_document(seed: int) -> None:
    cluster = Cluster(3, seed)
    cluster.loss = 0.3
    outcomes = [cluster.ask(i, partial(force_remove_members, name=f"n{(i + 1) % 3}"), deadline=40) for i in range(3)]
    run(cluster, outcomes)
    assert 2 in cluster.decided


def test_adopted_node_ignores_a_higher_epoch_of_another_lineage() -> None:
    adopted = replace(first(3), epoch=2, lineage="monday")
    state = PaxosState(document=adopted, voter="v0")
    paxos = Paxos(NodeIndex(0), state, lambda state: True, Random(0), lineage=lambda: "monday")
    paxos.learn(replace(first(3), epoch=9))
    assert paxos.state.document == adopted
