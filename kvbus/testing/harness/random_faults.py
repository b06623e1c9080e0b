"""Faults that the seed chooses. One is active at a time, so a majority of three or more nodes keeps working."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from logging import getLogger
from random import Random
from threading import Event

from kvbus.core.operations import DIRECT_GET, KIND_OF, WRITES
from kvbus.sim.timeline import Timeline
from kvbus.wire.cbor import decode_map

LOST_REPLY = "lost_reply"
KINDS = (LOST_REPLY, "partition", "hang", "kill", "delay")
_MAX_FAULTS = 4
_FAULT_SECONDS = (1.0, 10.0)
_IN_FLIGHT_SECONDS = 0.006
"""A fault starts this long after its request at most, so it can hit the request, the replication or the reply."""
_GAP_SHAPE = 0.6
"""The requests between two faults have a Pareto distribution, because a test may send three or thousands.

A third of the faults hit the next request, and one in sixteen comes after a hundred requests.
"""
_AT_RECEIVER_CHANCE = 0.6

StartFault = Callable[[str, str | None], Callable[[], None]]
"""Starts a fault of a kind at a node, or at a random node, and returns the function that ends the fault."""


class RequestFaults:
    """Ties the faults of a simulated cluster to the requests of its clients. ``note`` receives each lost reply."""

    def __init__(self, timeline: Timeline, rng: Random, start: StartFault, note: Callable[[str], None]) -> None:
        self.replies_to_lose = 0
        self._timeline, self._rng, self._start, self._note = timeline, rng, start, note
        self._writes: set[tuple[str, object]] = set()
        # The kind of each fault to come, and the number of requests that pass before it. It is None outside a block.
        self._plan: list[tuple[str, int]] | None = None
        self._is_active = False

    @contextmanager
    def choosing(self, kinds: Sequence[str]) -> Generator[None]:
        """Start faults during the block. The caller ends the fault that is active when the block exits."""
        rng = self._rng
        self._plan = [(rng.choice(kinds), int(rng.paretovariate(_GAP_SHAPE)) - 1) for _ in range(_MAX_FAULTS)]
        try:
            yield
        finally:
            self._plan, self._is_active = None, False

    def on_request(self, client: str, address: str, body: bytes) -> None:
        """Count a request that a client sends to a node, and start a fault if one is due."""
        if not (self._plan or self.replies_to_lose):
            return
        request = decode_map(body)
        is_write = KIND_OF.get(operation := str(request["op"])) in WRITES
        if self._plan and not (self._is_active or self.replies_to_lose):
            kind, gap = self._plan[0]
            if is_write or (kind != LOST_REPLY and (operation in KIND_OF or operation == DIRECT_GET)):
                self._plan[:1] = [(kind, gap - 1)] if gap else []
                if not gap:
                    self._schedule(kind, address.rpartition("/")[2])
        if is_write and self.replies_to_lose:
            self._writes.add((client, request["id"]))

    def loses_reply(self, client: str, body: bytes) -> bool:
        """Return whether a node's reply is lost. Only the acknowledgement of a write can be."""
        if not self.replies_to_lose:
            self._writes.clear()
            return False
        reply = decode_map(body)
        if reply.get("ok") is not True or (client, reply.get("id")) not in self._writes:
            return False
        self.replies_to_lose -= 1
        self._note(f"a write of {client} is applied, but its reply is lost")
        return True

    def _schedule(self, kind: str, receiver: str) -> None:
        if kind == LOST_REPLY:
            self.replies_to_lose += 1
            return
        plan, rng, timeline = self._plan, self._rng, self._timeline

        def start() -> None:
            if self._plan is plan:
                end_fault = self._start(kind, receiver if rng.random() < _AT_RECEIVER_CHANCE else None)
                timeline.at(timeline.now + rng.uniform(*_FAULT_SECONDS), lambda: end(end_fault))

        def end(end_fault: Callable[[], None]) -> None:
            if self._plan is plan:
                end_fault()
                self._is_active = False

        self._is_active = True
        timeline.at(timeline.now + rng.uniform(0, _IN_FLIGHT_SECONDS), start)


@contextmanager
def timed_faults(kinds: Sequence[str], rng: Random, start: StartFault) -> Generator[None]:
    """Start a fault now, and further ones from a thread during the block. A real cluster does not show its requests."""
    has_exited = Event()

    def start_next() -> Callable[[], None]:
        getLogger("kvbus.testing").warning("starting a random fault of the kind %s", kind := rng.choice(kinds))
        return start(kind, None)

    def run(end_fault: Callable[[], None]) -> None:
        for remaining in reversed(range(_MAX_FAULTS)):
            has_exited.wait(rng.uniform(*_FAULT_SECONDS))
            end_fault()
            if not remaining or has_exited.wait(rng.uniform(*_FAULT_SECONDS)):
                return
            end_fault = start_next()

    with ThreadPoolExecutor(1) as pool:
        faults = pool.submit(run, start_next())
        try:
            yield
        finally:
            has_exited.set()
    faults.result()
