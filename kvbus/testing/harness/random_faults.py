"""Faults that the seed chooses. One is active at a time, so a majority of three or more nodes keeps working."""

from collections.abc import Callable, Generator, Sequence
from logging import getLogger
from random import Random

from kvbus.core.operations import DIRECT_GET, KIND_OF, WRITES
from kvbus.testing.harness.journal import FAULT, Journal
from kvbus.wire.cbor import decode_map

Script = Generator[float]
"""A generator that starts and ends faults, and yields the seconds to wait between its steps."""
Inject = Callable[[str, str], Script]
"""Returns the script of one fault, given its kind and its node."""
LOST_REPLY = "lost_reply"
_MAX_FAULTS = 4
FAULT_SECONDS = (1.0, 10.0)
_IN_FLIGHT_SECONDS = 0.006
"""A fault starts this long after its request at most, so it can hit the request, the replication or the reply."""
_GAP_SHAPE = 0.6
"""The requests between two faults have a Pareto distribution, because a test may send three or thousands.

A third of the faults hit the next request, and one in sixteen comes after a hundred requests.
"""
_AT_RECEIVER_CHANCE = 0.6


class Traffic:
    """Counts the requests of simulated clients, and loses the replies to the next ``replies_to_lose`` writes."""

    def __init__(self, journal: Journal) -> None:
        self.is_counting, self.requests, self.last_receiver = False, 0, ""
        self.replies_to_lose, self._journal = 0, journal
        self._writes: set[tuple[str, object]] = set()

    def on_request(self, client: str, address: str, body: bytes) -> None:
        """Count a request that a client sends to a node."""
        request = decode_map(body) if self.is_counting or self.replies_to_lose else {}
        if (operation := str(request.get("op"))) in KIND_OF or operation == DIRECT_GET:
            self.requests, self.last_receiver = self.requests + 1, address.rpartition("/")[2]
        if self.replies_to_lose and KIND_OF.get(operation) in WRITES:
            self._writes.add((client, request["id"]))

    def loses_reply(self, client: str, body: bytes) -> bool:
        """Return whether a node's reply is lost. Only the acknowledgement of a write can be."""
        reply = decode_map(body) if self.replies_to_lose else {}
        if reply.get("ok") is not True or (client, reply.get("id")) not in self._writes:
            return False
        self.replies_to_lose -= 1
        self._journal.note(FAULT, f"a write of {client} is applied, but its reply is lost")
        return True


def faults_on_requests(
    inject: Inject, nodes: Sequence[str], kinds: Sequence[str], rng: Random, traffic: Traffic
) -> Script:
    """Start each fault while a request is in flight."""
    traffic.is_counting = True
    for kind, gap in [(rng.choice(kinds), int(rng.paretovariate(_GAP_SHAPE))) for _ in range(_MAX_FAULTS)]:
        victim = traffic.requests + gap
        # The loss of a reply is arranged before its request is sent.
        while traffic.requests < (victim - 1 if kind == LOST_REPLY else victim):
            yield rng.uniform(0, _IN_FLIGHT_SECONDS)
        if kind == LOST_REPLY:
            traffic.replies_to_lose += 1
            while traffic.replies_to_lose:
                yield _IN_FLIGHT_SECONDS
        else:
            node = traffic.last_receiver if rng.random() < _AT_RECEIVER_CHANCE else rng.choice(nodes)
            yield from inject(kind, node)


def faults_on_timer(inject: Inject, nodes: Sequence[str], kinds: Sequence[str], rng: Random) -> Script:
    """Start a fault now, and each further one after a pause. A real cluster does not show its requests."""
    for kind in rng.choices(kinds, k=_MAX_FAULTS):
        node = rng.choice(nodes)
        getLogger("kvbus.testing").warning("starting a random fault of the kind %s at %s", kind, node)
        yield from inject(kind, node)
        yield rng.uniform(*FAULT_SECONDS)
