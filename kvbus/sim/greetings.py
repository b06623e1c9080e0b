"""The handshakes of a world's processes: each new connection begins with one, as between the real peer ports."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvbus.core.types import NodeIndex
from kvbus.sim.process import Process
from kvbus.wire.handshake import Refusal
from kvbus.wire.peer_frames import Hello


class Greetings:
    """``processes`` are those of the world by short id; ``tell`` takes a node's name and what happened there."""

    def __init__(self, processes: Mapping[int, Process], tell: Callable[[str, str], object]) -> None:
        self._processes = processes
        self._tell = tell

    def greet(self, near: NodeIndex, far: NodeIndex) -> bool:
        """Say near's hello to far, as the peer ports do, and far's welcome to near; a refused one is tried again."""
        greeter, greeted = self._processes[near], self._processes[far]
        if near >= len(greeted.topology.members) and greeter.config.name in greeted.topology.index:
            # A real node takes it for the earlier member of that name, and ends the link at its first frame.
            return False
        hello = greeter.assembly.handshake.hello_to(greeted.config.name)
        refusal = self._judged(greeted, hello, "hello")
        if refusal is not None:
            if refusal.has_left:
                greeter.arrivals.has_left = True
            if refusal.fences:
                greeter.take_fence(refusal.reason)
            return False
        greeted.take_hello(near)
        welcome = greeted.assembly.handshake.hello_to(greeter.config.name)
        if self._judged(greeter, welcome, "welcome") is not None:
            return False
        if far >= len(greeter.topology.members):
            # An emptied or restored node does not know this member yet, so a real one would have no link to it.
            return False
        greeter.arrivals.peer_epochs.append((far, welcome.epoch))
        greeter.take_welcome(greeted.assembly.handshake.is_to_fill(hello))
        return True

    def _judged(self, judge: Process, hello: Hello, kind: str) -> Refusal | None:
        """Have a process judge what another one says, and remember that one."""
        handshake = judge.assembly.handshake
        before = handshake.known.get(hello.name)
        refusal = handshake.judge(hello)
        if refusal is not None:
            self._tell(judge.config.name, f"refused the {kind} of {hello.name}: {refusal.reason}")
        elif handshake.known[hello.name] != before:
            judge.remember_peers()
        return refusal
