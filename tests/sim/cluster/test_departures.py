"""The last step of a decommission, in which a node closes to clients and leaves, is as short as it can be."""

import pytest

from kvbus.cluster.paxos import ACCEPT, PREPARE, Paxos
from tests.sim.support.membership import changed_before
from tests.sim.support.node_requests import ask, order, refusal


def isolated_at(monkeypatch, kind, *, is_delivered=False):
    """Return a cluster in which n4 has just been isolated, as it sent a Paxos message of ``kind`` for its departure.

    With ``is_delivered``, n4 can still send, but it receives nothing.
    """
    world, broadcast, isolations = changed_before(4, 1), Paxos._broadcast, []
    node = world.processes["n4"].node

    def isolate_first(self, sent, fields, send):
        if self is node._membership._paxos and node._membership.is_draining and sent == kind and not isolations:
            inbound = [(name, "n4") for name in ("n1", "n2", "n3")]
            isolations.append(world.cut(inbound) if is_delivered else world.partition("n4"))
        broadcast(self, sent, fields, send)

    monkeypatch.setattr(Paxos, "_broadcast", isolate_first)
    order(world, "n1", "leave", name="n4")
    world.timeline.run(60, until=lambda: bool(isolations))
    assert isolations
    return world


def heal_and_wait_for_departure(world):
    world.heal()
    world.timeline.run(30, until=lambda: "n4" not in world.members())
    assert world.members() == ["n1", "n2", "n3"]


def test_node_that_cannot_leave_serves_clients_again_and_hands_their_writes_off(monkeypatch):
    world = isolated_at(monkeypatch, PREPARE)
    world.timeline.run(2.5)
    for number in range(5):
        assert ask(world, "n4", "put", key=b"late%d" % number, value=b"v")["ok"]
        world.timeline.run(0.7)
    heal_and_wait_for_departure(world)
    world.kill("n4")
    for number in range(5):
        assert ask(world, "n1", "get", key=b"late%d" % number, cl="all")["values"] == [b"v"]


def test_node_whose_departure_may_be_decided_accepts_no_write(monkeypatch):
    world = isolated_at(monkeypatch, ACCEPT)
    world.timeline.run(5)
    assert refusal(ask(world, "n4", "put", key=b"late", value=b"v"))[0] == "shutting_down"
    heal_and_wait_for_departure(world)


@pytest.mark.parametrize("restart", ["kill", "lose_power", "copy"])
@pytest.mark.parametrize(("kind", "is_delivered"), [(PREPARE, True), (ACCEPT, False), (ACCEPT, True)])
def test_restart_during_a_departure_loses_no_write(monkeypatch, kind, is_delivered, restart):
    world = isolated_at(monkeypatch, kind, is_delivered=is_delivered)
    world.timeline.run(3)
    (world.lose_power if restart == "lose_power" else world.kill)("n4")
    if restart == "copy":
        world.processes["n4"].disk.stamped = "copy"
    world.start("n4")
    # Another change makes the voters decide a departure that they have accepted.
    order(world, "n1", "keyspace", name="other", mode="ap")
    world.timeline.run(5)
    reply = ask(world, "n4", "put", key=b"late", value=b"v")
    heal_and_wait_for_departure(world)
    world.kill("n4")
    assert ask(world, "n1", "get", key=b"late", cl="all")["values"] == [b"v"] * reply["ok"]
    if restart != "copy":
        assert reply["ok"] == (kind == PREPARE)


def test_restarted_node_serves_again_if_its_proposal_loses_to_a_cancellation(monkeypatch):
    world = isolated_at(monkeypatch, ACCEPT)
    world.kill("n4")
    world.start("n4")
    order(world, "n1", "leave", name="n4", cancel=True)
    world.timeline.run(3)
    assert refusal(ask(world, "n4", "put", key=b"late", value=b"v"))[0] == "shutting_down"
    world.heal()
    world.timeline.run(5)
    assert ask(world, "n4", "put", key=b"late", value=b"v")["ok"]


def test_node_that_cannot_store_its_proposal_does_not_send_it(monkeypatch):
    world = isolated_at(monkeypatch, PREPARE)
    with monkeypatch.context() as patch:
        patch.setattr(world.processes["n4"].node._membership._paxos, "_save", lambda state: False)
        world.heal()
        world.timeline.run(5)
        order(world, "n1", "keyspace", name="other", mode="ap")
        assert "n4" in world.members()
    heal_and_wait_for_departure(world)


def test_node_whose_disk_stalls_before_it_announces_its_departure_can_be_force_removed(monkeypatch):
    world, broadcast = changed_before(4, 1), Paxos._broadcast

    def stall_first(self, kind, fields, send):
        if self is world.processes["n4"].node._membership._paxos and kind == ACCEPT:
            world.stall_disk("n4")
        broadcast(self, kind, fields, send)

    monkeypatch.setattr(Paxos, "_broadcast", stall_first)
    order(world, "n1", "leave", name="n4")
    world.timeline.run(60, until=lambda: "n4" not in world.members())
    world.timeline.run(5)
    assert not world.is_agreed()
    assert ask(world, "n1", "admin.leave", name="n4", lost=True)["ok"]
    world.timeline.run(1)
    assert (world.members(), world.is_agreed()) == (["n1", "n2", "n3"], True)


def test_node_leaves_as_soon_as_its_last_request_has_finished(monkeypatch):
    world = changed_before(4, 1)
    node = world.processes["n4"].node
    with monkeypatch.context() as patch:
        patch.setattr(node.modes["ap"].__class__, "pending", lambda self: 1)
        order(world, "n1", "leave", name="n4")
        world.timeline.run(60, until=lambda: node._membership.is_draining)
        world.timeline.run(0.1)
        assert "n4" in world.members()
    world.timeline.run(0.1)
    assert "n4" not in world.members()
