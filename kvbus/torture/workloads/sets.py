"""The set workload of AP runs, in which no acknowledged element may be lost.

There are four kinds of keys, and the ``set`` model of :mod:`kvbus.testing` checks all of them:

- ``set-…`` keys are shared. A client reads the set or adds an element. These operations use the keyspace's default
  quorums, so an isolated side of a network partition still answers.
- ``firm-…`` keys are used in the same way, but with strict quorums that make reads see writes (``r`` + ``w`` > N).
- ``own-…`` keys belong to one client. The client puts one element, and later reads the key and deletes the element.
  Alternatively, the client puts two concurrent elements and deletes only the first, by passing the causal context from
  the reply to the first put.
- ``firm-own-…`` keys also belong to one client. The client replaces and deletes an element sequentially, without a
  context and with strict quorums.

A client adds an element to a shared key in one of three ways:

- It reads the key, and writes the union of all siblings plus the element.
- It adds the element to its own last write, and passes the context from the reply to that write.
- It writes the element without reading first.

A client sometimes starts several operations at the same instant, so that they are batched into shared frames.
"""

from dataclasses import dataclass
from random import Random
from typing import NamedTuple, cast

from kvbus.client.api import requests
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.api.scan import Scan
from kvbus.client.machine.state_machine import MARGIN_SECONDS, SWEEP_SECONDS
from kvbus.client.replies import Fields, GetReply, Outcome, PutReply
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ClientError
from kvbus.sim.timeline import Timeline
from kvbus.testing.history import Kind
from kvbus.testing.recorder import Recorder
from kvbus.torture.checks.availability import STRICT_KEYS
from kvbus.torture.checks.ledger import Ledger
from kvbus.torture.workloads.script import Reading, Script, ScriptOperation, Writing

DEADLINE_MS = 2000
# Adding an element to a set takes two requests, a read and a write. After each request's deadline, the client waits a
# little longer in case the node's reply is still on its way.
MAX_OPERATION_SECONDS = 2 * (DEADLINE_MS / 1000 + MARGIN_SECONDS + 2 * SWEEP_SECONDS)
SET_KEYS, OWNED_KEYS = "set-", "own-"
REPLACED_KEYS = f"{STRICT_KEYS}own-"
_SEPARATOR = b","
_PAGE_KEYS = 10
_BURST_SIZES = (1, 1, 1, 4)
"""The numbers of actions that a client starts at one instant. Each entry is equally likely."""
_OPERATIONS = 2.4
"""The average number of operations in one burst of actions, including follow-up operations."""


class OwnedKey(NamedTuple):
    """A client's private key, and the context with which to delete it. If ``ctx`` is None, the client reads first."""

    key: str
    element: str
    ctx: bytes | None


@dataclass(frozen=True, kw_only=True, slots=True)
class SetSettings:
    """The settings that all set clients of a run share.

    Attributes:
        keys: The number of shared keys of each kind.
        quorum: The strict quorum for ``firm-`` keys.
        replicas: The replication factor.
        has_duplicates: Whether messages may be duplicated (see :attr:`kvbus.torture.plan.Plan.duplicates_messages`).
            A put may then leave a second version on some replicas, which the context in its reply does not include.
    """

    keys: int
    quorum: int
    replicas: int = 3
    has_duplicates: bool = False


@dataclass(eq=False)
class SetClient:
    """A client of the set workload. Its operations depend only on its own random generator and on the replies."""

    number: int
    node: str | None
    """The node that receives all requests, or None if the client routes them itself."""
    rng: Random
    timeline: Timeline
    recorder: Recorder
    ledger: Ledger
    settings: SetSettings

    def __post_init__(self) -> None:
        # The network also duplicates the requests of a routing client. An error says nothing about the other copy, and
        # the copy of a put can arrive after a delete.
        self._sends_duplicates = self.settings.has_duplicates and self.node is None
        self._params = RequestParams(DEFAULT_KEYSPACE, DEADLINE_MS, NO_OPTIONS)
        self._elements = 0
        self._owned_keys: list[OwnedKey] = []
        # The keys that are written without a context, with their current elements.
        self._replaced: list[tuple[str, str | None]] = []
        self._last: dict[str, tuple[bytes, bytes | None]] = {}

    def work(self, seconds: float, rate: float) -> Script:
        """Issue about ``rate`` operations per second for ``seconds``."""
        rng, end = self.rng, self.timeline.now + seconds
        while True:
            yield rng.expovariate(rate / _OPERATIONS)
            if self.timeline.now >= end:
                return
            for _ in range(rng.choice(_BURST_SIZES)):
                yield self._random_action()

    def _random_action(self) -> Script:
        rng = self.rng
        key = rng.choice((SET_KEYS, STRICT_KEYS)) + str(rng.randrange(self.settings.keys))
        draw = rng.random()
        if draw < 0.4:
            return self.read(key)
        if draw < 0.65:
            return self._add(key)
        if draw < 0.75:
            return self._add_after_own_write(key)
        if draw < 0.8:
            return self._add_to(key, [], b"")
        if draw < 0.85 and not self.settings.has_duplicates:
            return self._replace_owned()
        if draw < 0.92 or not self._owned_keys or self._sends_duplicates:
            return self._put_owned()
        return self._delete_owned(self._owned_keys.pop(rng.randrange(len(self._owned_keys))))

    def read(self, key: str, *, final: bool = False, **quorums: int) -> Script:
        """Read all elements of a key. A final read must return every acknowledged element."""
        yield from self._read(key, quorums or self._strict_quorum(key, "r"), final=final)

    def scan(self, keys: list[str], **quorums: int) -> Script:
        """Read ``keys`` with a scan, and record one final read per key. A key that the scan omits counts as empty."""
        numbers = {key: self._begin("read", key, final=True) for key in keys}
        pages = Scan(self._params, b"", True, _PAGE_KEYS, quorums)
        scanned: dict[str, list[bytes]] = {}
        while not pages.finished:
            result = yield pages.next_page(ScriptOperation)
            if result is None or isinstance(result, ClientError):
                for number in numbers.values():
                    self._fail(number, result)
                return
            scanned.update((entry.key.decode(), entry.values) for entry in pages.on_page(cast("Fields", result)))
        for key, number in numbers.items():
            self.recorder.end(number, self.timeline.now, "ok", found=elements_of(scanned.get(key, [])))

    def _read(self, key: str, quorums: dict[str, int], *, final: bool = False) -> Reading:
        number = self._begin("read", key, final=final)
        reply = yield requests.get(ScriptOperation, self._params, key.encode(), quorums)
        if not isinstance(reply, GetReply):
            self._fail(number, reply)
            return None
        elements = elements_of(reply.values)
        self.recorder.end(number, self.timeline.now, "ok", found=elements, degraded=reply.degraded)
        # Do not record a final read with the keyspace's default R, because it may miss data on another replica. Only a
        # read of all replicas must return all data.
        if not key.startswith(OWNED_KEYS) and (quorums or not final):
            self.ledger.record_read(key, reply.values, elements, is_final=final)
        return reply

    def _add(self, key: str) -> Script:
        """Read the set and write it back with a new element."""
        reply = yield from self._read(key, self._strict_quorum(key, "r"))
        if reply is not None:
            yield from self._add_to(key, reply.values, reply.ctx)

    def _add_after_own_write(self, key: str) -> Script:
        """Add an element to the client's own last write, without reading first.

        The context from the reply to that write includes no concurrent writes, so the new write does not replace them.
        """
        value, ctx = self._last.pop(key, (b"", b""))
        yield from self._add_to(key, [value] if value else [], ctx)

    def _add_to(self, key: str, seen: list[bytes], ctx: bytes | None) -> Script:
        element = self._new_element()
        value = _SEPARATOR.join(sorted({*_split(seen), element.encode()}))
        result = yield from self._put(key, element, value, ctx)
        if result is not None:
            self._last[key] = (value, result.ctx)
            self.ledger.record_replaced(key, seen)

    def _put_owned(self) -> Script:
        element = self._new_element()
        key = f"{OWNED_KEYS}{element}"
        result = yield from self._put(key, element, element.encode(), b"")
        is_alone = self.settings.has_duplicates or self.rng.random() < 0.5
        if is_alone or result is None:
            self._owned_keys.append(OwnedKey(key, element, None))
            return
        self._owned_keys.append(OwnedKey(key, element, result.ctx))
        yield from self._put(key, sibling := self._new_element(), sibling.encode(), b"")

    def _delete_owned(self, owned: OwnedKey) -> Script:
        key, element, ctx = owned
        elements: tuple[str, ...] = (element,)
        if ctx is None:
            # If messages are duplicated, read all replicas, because a smaller quorum might miss a put's second version.
            reply = yield from self._read(key, {"r": self.settings.replicas} if self.settings.has_duplicates else {})
            if reply is None or element not in elements_of(reply.values):
                self._owned_keys.append(owned)
                return
            ctx, elements = reply.ctx, elements_of(reply.values)
        number = self._begin("remove", key, element=element)
        result = yield requests.delete(ScriptOperation, self._params, key.encode(), ctx, {})
        self._record_write(number, result, elements=elements)

    def _replace_owned(self) -> Script:
        """Replace or delete an element without a context.

        A write with an unknown outcome may be applied late and replace newer writes, so its key is not written again.
        """
        key, last = self._replaced.pop() if self._replaced else (f"{REPLACED_KEYS}{self._new_element()}", None)
        element = None if last is not None and self.rng.random() < 0.2 else self._new_element()
        numbers = [] if element is None else [self._begin("add", key, element=element)]
        if last is not None:
            numbers.append(self._begin("remove", key, element=last))
        quorums, name = self._strict_quorum(key, "w"), key.encode()
        if element is None:
            result = yield requests.delete(ScriptOperation, self._params, name, None, quorums)
        else:
            result = yield requests.put(ScriptOperation, self._params, name, element.encode(), None, quorums)
        for number in numbers:
            self._record_write(number, result)
        if isinstance(result, PutReply):
            self._replaced.append((key, element))
        elif isinstance(result, ClientError) and result.definite:
            self._replaced.append((key, last))

    def _put(self, key: str, element: str, value: bytes, ctx: bytes | None) -> Writing:
        number = self._begin("add", key, element=element)
        result = yield requests.put(
            ScriptOperation, self._params, key.encode(), value, ctx, self._strict_quorum(key, "w")
        )
        self._record_write(number, result)
        return result if isinstance(result, PutReply) else None

    def _record_write(self, number: int, result: Outcome | None, elements: tuple[str, ...] | None = None) -> None:
        if isinstance(result, PutReply):
            self.recorder.end(number, self.timeline.now, "ok", degraded=result.degraded, found=elements)
        else:
            self._fail(number, result, elements=elements)

    def _strict_quorum(self, key: str, which: str) -> dict[str, int]:
        return {which: self.settings.quorum} if key.startswith(STRICT_KEYS) else {}

    def _new_element(self) -> str:
        self._elements += 1
        return f"{self.number}.{self._elements}"

    def _begin(self, op: Kind, key: str, *, element: str | None = None, final: bool = False) -> int:
        now = self.timeline.now
        return self.recorder.begin(now, self.number, op, key, element=element, node=self.node, final=final)

    def _fail(self, number: int, result: Outcome | None, elements: tuple[str, ...] | None = None) -> None:
        code, definite = (result.code, result.definite) if isinstance(result, ClientError) else (None, False)
        definite = definite and not self._sends_duplicates
        self.recorder.end(number, self.timeline.now, "failed" if definite else "unknown", error=code, found=elements)


def elements_of(values: list[bytes]) -> tuple[str, ...]:
    """Return the sorted union of the elements in all siblings."""
    return tuple(element.decode() for element in sorted(_split(values)))


def _split(values: list[bytes]) -> set[bytes]:
    return {element for value in values for element in value.split(_SEPARATOR)}
