"""The last step of a decommission, in which a node closes to clients and leaves, is as short as it can be."""

from kvbus.cluster.paxos import ACCEPT, PREPARE, Paxos
from tests.sim.membership import changed_before
from tests.sim.node_requests import ask, order, refusal


def isolated_at(monkeypatch, kind):
    """Return a cluster in which n4 has just been isolated, as it sent a Paxos message of ``kind`` for its departure."""
    world, broadcast, isolations = changed_before(4, 1), Paxos._broadcast, []
    node = world.processes["n4"].node

    def isolate_first(self, sent, fields, send):
        if self is node._membership._paxos and node._membership.is_draining and sent == kind and not isolations:
            isolations.append(world.partition("n4"))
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
