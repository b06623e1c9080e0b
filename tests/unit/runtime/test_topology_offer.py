"""A peer port asks an unknown member for its newer topology document, and passes on frames and refusals."""

from dataclasses import replace
from unittest.mock import Mock

from kvbus.core.tick import Tick
from kvbus.core.topology.changes import add_member
from kvbus.identity.handshake import Handshake
from kvbus.runtime.transport.peer_port import PeerPort, PeerSocket
from tests.unit.identity.greetings import OWN, topology


class Socket:
    """One end of an in-memory connection. It acts as a ROUTER or as a DEALER."""

    def __init__(self):
        self.inbox, self.far = [], self

    def recv(self, flags, copy=True):
        frame = self.inbox.pop(0)
        return frame if copy else Mock(bytes=frame, more=False)

    def send(self, frame, flags):
        self.far.inbox += [b"routing id", frame]

    def send_multipart(self, frames, flags):
        self.far.inbox += frames[1:]


def open_port(name, known, router, options=None, **hello):
    hello = replace(OWN, name=name, **hello)
    handshake = Handshake(hello, known.index, {}, joined=True, topology=known, **options or {})
    return PeerPort(
        Mock(),
        router,
        Mock(),
        names=list(known.index),
        dialer=Mock(),
        handshake=handshake,
        log=Mock(),
        remember_peers=Mock(),
    )


def offer_at(port):
    tick = Tick(0.0, 0)
    if port._router.inbox:
        port.receive(tick.frames)
    port.report_events(tick)
    assert not tick.frames
    return tick.offered_document


def test_a_document_is_taken_only_from_a_connection_that_was_asked_for_it(monkeypatch):
    monkeypatch.setattr("kvbus.runtime.transport.peer_port.plain_send", lambda socket: socket.send)
    monkeypatch.setattr("kvbus.runtime.transport.peer_port.has_message", lambda socket: bool(socket.inbox))
    router, dealer = Socket(), Socket()
    router.far, dealer.far = dealer, router
    newer = topology("n1", "n2")
    newer.update(add_member(newer.state, replace(newer.members[0], name="n3"), "v3"))
    outdated, newcomer = open_port("n1", topology("n1", "n2"), router), open_port("n3", newer, Socket())
    newcomer.sockets[0] = PeerSocket(dealer, Mock(events=Mock(side_effect=[[True], []]), poll=Mock(return_value=False)))
    newcomer.poll(0.0)
    assert offer_at(outdated) == b""
    newcomer.poll(0.1)
    unasked = list(router.inbox)
    assert offer_at(outdated) == newer.state.encode()
    router.inbox += unasked
    assert offer_at(outdated) == b""


def test_a_diverged_node_reports_the_epoch_of_its_last_vote(monkeypatch):
    monkeypatch.setattr("kvbus.runtime.transport.peer_port.plain_send", lambda socket: socket.send)
    monkeypatch.setattr("kvbus.runtime.transport.peer_port.has_message", lambda socket: bool(socket.inbox))
    router, dealer, members, tick = Socket(), Socket(), topology("n1", "n2"), Tick(0.0, 0)
    router.far, dealer.far = dealer, router
    diverged = open_port("n2", members, router, {"is_diverged": True, "last_vote_epoch": lambda: 1 << 40})
    sender = open_port("n1", members, Socket())
    sender.sockets[1] = PeerSocket(dealer, Mock(events=Mock(side_effect=[[True], []]), poll=Mock(return_value=False)))
    sender.poll(0.0)
    diverged.receive([])
    sender.poll(0.1)
    sender.report_events(tick)
    assert (tick.diverged_peers, sender._handshake.last_vote_epochs) == (0b10, {1: 1 << 40})
