"""The simulated peer handshake. As in a real cluster, every connection between nodes begins with a handshake."""

from collections.abc import Callable, Mapping

from kvbus.core.quorum import mask_of
from kvbus.core.types import NodeIndex
from kvbus.identity.handshake import Refusal
from kvbus.sim.process import Process
from kvbus.wire.hello import Hello


class PeerHandshakes:
    """Performs handshakes between ``processes``, which are keyed by node index."""

    def __init__(self, processes: Mapping[int, Process], log_event: Callable[[str, str], object]) -> None:
        self._processes = processes
        self._log_event = log_event

    def greet(self, initiator: Process, acceptor_index: NodeIndex) -> bool:
        """Send a hello from ``initiator`` to the node ``acceptor_index``, and a welcome in reply.

        Return True if both messages were accepted. Otherwise the network retries the connection.
        """
        initiator_index, acceptor = initiator.index, self._processes[acceptor_index]
        if initiator.is_hung or acceptor.is_hung:
            # The event loop performs the handshake.
            return False
        is_unknown = initiator_index >= len(acceptor.topology.members)
        has_same_founders = initiator.topology.state.founders == acceptor.topology.state.founders
        if is_unknown and has_same_founders and initiator.config.name in acceptor.topology.index:
            # The receiver does not know the sender yet. A real receiver would mistake the sender for an earlier member
            # of the same name, and would close the link when the first frame arrived.
            return False
        hello = initiator.assembly.handshake.hello_to(acceptor.config.name)
        refusal = self._validate_hello(acceptor, hello, "hello")
        if refusal is not None:
            if refusal.has_left:
                initiator.arrivals.has_left = True
            initiator.assembly.handshake.handle_min_incarnation(refusal.min_incarnation)
            initiator.save_handshake()
            if refusal.fences:
                initiator.on_fenced(refusal.reason)
            if refusal.is_foreign:
                initiator.on_foreign_peer(acceptor_index)
            if refusal.is_diverged:
                initiator.assembly.handshake.handle_last_vote(acceptor_index, refusal.last_vote_epoch)
                initiator.on_diverged_peer(acceptor_index)
            if refusal.is_outdated:
                acceptor.receive_offer(initiator.assembly.handshake.offer())
            return False
        if self._processes[acceptor_index].is_hung:
            # A stalled disk has blocked the acceptor, which saves the result of its check before it replies.
            return False
        acceptor.on_hello(initiator_index)
        welcome = acceptor.assembly.handshake.hello_to(initiator.config.name)
        if self._validate_hello(initiator, welcome, "welcome") is not None:
            return False
        if acceptor_index >= len(initiator.topology.members):
            # The sender's data directory was emptied or restored, so the sender does not know the receiver yet. A real
            # sender would therefore have no link to the receiver.
            return False
        initiator.arrivals.peer_epochs.append((acceptor_index, welcome.epoch))
        initiator.on_welcome(acceptor.assembly.handshake.needs_rebuild(hello))
        return True

    def _validate_hello(self, validator: Process, hello: Hello, kind: str) -> Refusal | None:
        """Let ``validator`` check a peer's hello, and persist the result."""
        handshake = validator.assembly.handshake
        if kind == "welcome":
            refusal = handshake.check_welcome(hello)
        else:
            names = validator.topology.names(mask_of([peer for peer, link in validator.peers.items() if link.is_up]))
            refusal = handshake.check_hello(hello, is_linked=hello.name in names)
        validator.save_handshake()
        if refusal is not None:
            self._log_event(validator.config.name, f"refused the {kind} of {hello.name}: {refusal.reason}")
            if refusal.fences_receiver:
                validator.on_fenced(refusal.reason)
            if refusal.claims_receiver:
                validator.on_foreign_claim(refusal.reason)
        return refusal
