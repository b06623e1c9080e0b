"""The simulated peer handshake. As in a real cluster, every connection between nodes begins with a handshake."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvbus.core.types import NodeIndex
from kvbus.sim.process import Process
from kvbus.wire.handshake import Refusal
from kvbus.wire.peer_frames import Hello


class Greetings:
    """Performs handshakes between ``processes``, which are keyed by node index. The callback ``tell`` logs events."""

    def __init__(self, processes: Mapping[int, Process], tell: Callable[[str, str], object]) -> None:
        self._processes = processes
        self._log_event = tell

    def greet(self, near: NodeIndex, far: NodeIndex) -> bool:
        """Send a hello from the node ``near`` to the node ``far``, and a welcome in reply.

        Return True if both messages were accepted. Otherwise the network retries the connection.
        """
        greeter, greeted = self._processes[near], self._processes[far]
        if near >= len(greeted.topology.members) and greeter.config.name in greeted.topology.index:
            # The receiver does not know the sender yet. A real receiver would mistake the sender for an earlier member
            # of the same name, and would close the link when the first frame arrived.
            return False
        hello = greeter.assembly.handshake.hello_to(greeted.config.name)
        refusal = self._validate_hello(greeted, hello, "hello")
        if refusal is not None:
            if refusal.has_left:
                greeter.arrivals.has_left = True
            if greeter.assembly.handshake.handle_min_incarnation(refusal.min_incarnation):
                greeter.remember_peers()
            if refusal.fences:
                greeter.take_fence(refusal.reason)
            if refusal.is_outdated:
                greeted.take_offer(greeter.assembly.handshake.offer())
            return False
        greeted.take_hello(near)
        welcome = greeted.assembly.handshake.hello_to(greeter.config.name)
        if self._validate_hello(greeter, welcome, "welcome") is not None:
            return False
        if far >= len(greeter.topology.members):
            # The sender's data directory was emptied or restored, so the sender does not know the receiver yet. A real
            # sender would therefore have no link to the receiver.
            return False
        greeter.arrivals.peer_epochs.append((far, welcome.epoch))
        greeter.take_welcome(greeted.assembly.handshake.needs_rebuild(hello))
        return True

    def _validate_hello(self, judge: Process, hello: Hello, kind: str) -> Refusal | None:
        """Let the process ``judge`` validate a peer's hello, and persist the peer's identity if it has changed."""
        handshake = judge.assembly.handshake
        before = handshake.known.get(hello.name)
        refusal = handshake.check_hello(hello)
        if refusal is not None:
            self._log_event(judge.config.name, f"refused the {kind} of {hello.name}: {refusal.reason}")
        elif handshake.known[hello.name] != before:
            judge.remember_peers()
        return refusal
