"""The workload that runs in every keyspace of a swarm run.

Clients write keys once, and may then touch them, delete them or let them expire. In AP keyspaces, clients also add
elements to shared sets. In CP keyspaces, they compete for locks.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple, cast

from kvbus.client.api import requests
from kvbus.client.api.options import default_params
from kvbus.client.replies import GetReply
from kvbus.sim.plain_client import Fields
from kvbus.testing.history import History, Kind, Operation
from kvbus.testing.lost_writes import lost_writes
from kvbus.testing.recorder import Recorder
from kvbus.testing.verdict import Verdict
from kvbus.testing.visibility import visibility
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.swarm.direct_gets import CLIENT_NUMBER, GETS_PER_SECOND
from kvbus.torture.swarm.losses import Losses
from kvbus.torture.swarm.session import Session, outcome_of
from kvbus.torture.workloads.registers import DEADLINE_MS
from kvbus.torture.workloads.script import Script, ScriptOperation

WATCHED_PREFIX = "item-"
_SETS, _EXPIRING, _TOUCHED = "set-", "expiring-", "touched-"
_SHARED_SETS = _LOCKS = 3
_HOUR_MS, _DAY_MS = 3_600_000, 86_400_000
_PADDING = b"|"
_LARGE_INTERVAL, _LARGE_BYTES = 8, 10_000
"""Every eighth put has a value of up to 10 KB."""
_BATCH_KEYS = 50
_RECENT_KEYS = 10


class _Touch(NamedTuple):
    """An acknowledged touch that started at ``start`` and either extended or shortened a TTL.

    ``is_concurrent`` is True if the key's put was not acknowledged. Such a put may still be in flight, and in an AP
    keyspace it then wins over the touch.
    """

    key: str
    start: float
    extends: bool
    is_weak: bool
    is_concurrent: bool


class Items:
    """Runs operations in one keyspace. Each key holds a set of elements, and each element is added only once."""

    def __init__(self, session: Session, rng: Random, workloads: Sequence[str]) -> None:
        self._session, self._rng = session, rng
        self._is_ap = session.mode == "ap"
        self._has_ttls, self._has_touches = "ttls" in workloads, "touches" in workloads
        self.recorder = Recorder()
        self._count = 0
        self._keys: list[str] = []
        self._deletable: list[str] = []
        # The operations that did not require a quorum, identified by the numbers that the recorder gave them.
        self._weak: set[int] = set()
        self._touches: list[_Touch] = []
        # The keys whose TTL is a day, and the key of each successful acquisition of a lock.
        self._long_lived: set[str] = set()
        self._acquired: list[str] = []
        self._actions: list[Callable[[], None]] = [self._put, self._get]
        self._actions += [self._delete] * ("deletes" in workloads) + [self._put_expiring] * self._has_ttls
        self._actions += [self._add_to_set] * ("sets" in workloads and self._is_ap)
        self._actions += [self._put_and_touch] * self._has_touches
        self._actions += [self._acquire_lock] * (self._has_ttls and not self._is_ap)

    def load(self) -> None:
        """Write a few batches of large values, so that there are tables to corrupt and data to move."""
        for _ in range(self._rng.randint(1, 3)):
            size = self._rng.choice((10, 200, 2000))
            elements = [self._new_element() for _ in range(_BATCH_KEYS)]
            keys = [self._new_key(WATCHED_PREFIX, element) for element in elements]
            node = self._session.choose_node()
            numbers = [self._begin("add", key, node, element=each) for key, each in zip(keys, elements, strict=True)]
            values = [element.encode() + _PADDING + self._rng.randbytes(size) for element in elements]
            fields = {"op": "mput", "keys": [key.encode() for key in keys], "values": values, **self._quorum()}
            self._session.send_batch(node, fields, [partial(self._on_write, number) for number in numbers])

    def run_random_operation(self) -> None:
        self._rng.choice(self._actions)()

    def read_directly(self, rng: Random, end: float, *, has_majority_reads: bool) -> Script:
        """Read one key at a time with the real client, which sends direct gets, until the virtual time ``end``.

        A direct get has no options, so it must see the quorum writes only if the keyspace's R is always a majority.
        """
        session, params = self._session, default_params(self._session.keyspace, DEADLINE_MS)
        while session.now < end:
            if self._keys:
                key = rng.choice(self._keys[-_RECENT_KEYS:] if rng.random() < 0.5 else self._keys)
                number = self.recorder.begin(session.now, CLIENT_NUMBER, "read", key)
                reply = yield requests.get(ScriptOperation, params, key, {})
                if isinstance(reply, GetReply):
                    if reply.degraded or not has_majority_reads:
                        self._weak.add(number)
                    self.recorder.end(number, session.now, "ok", found=_elements(reply.values))
                else:
                    self.recorder.end(number, session.now, "unknown")
            yield rng.expovariate(GETS_PER_SECOND)

    def read_all(self) -> None:
        """Read every key that was written, in batches that go to random members."""
        session, keys = self._session, list(dict.fromkeys(self._keys))
        for first in range(0, len(keys), _BATCH_KEYS):
            batch, node = keys[first : first + _BATCH_KEYS], session.choose_member()
            numbers = [self._begin("read", key, node, final=True) for key in batch]
            fields = {"op": "mget", "keys": [key.encode() for key in batch]}
            session.send_batch(node, fields, [partial(self._on_read, number, None) for number in numbers])

    def verdicts(self, losses: Losses, *, clocks_are_right: bool) -> list[Verdict]:
        """Check that no write was lost, that quorum reads saw quorum writes, and that TTLs took effect on time.

        If ``clocks_are_right`` is False, a node may have had a wrong time through no fault of its own.
        """
        recorded = self.recorder.history().operations
        operations = [self._exempt_if_lost(number, each, losses, is_final=True) for number, each in enumerate(recorded)]
        unchecked = {each.key for each in operations if each.key.startswith((_EXPIRING, _TOUCHED))}
        if not clocks_are_right:
            unchecked |= self._long_lived
        persistent = [each for each in operations if each.key not in unchecked]
        verdicts = [replace(lost_writes(History(tuple(persistent))), checker="durable")]
        removed = {each.element for each in operations if each.op == "remove"}
        strict = [
            self._exempt_if_lost(number, each, losses, is_final=False)
            for number, each in enumerate(operations)
            if number not in self._weak and each.element not in removed
            if not each.final and each.key not in unchecked
        ]
        if any(each.op == "read" and each.outcome == "ok" for each in strict):
            verdicts.append(visibility(History(tuple(strict))))
        if self._has_ttls and clocks_are_right:
            reads = [each for each in operations if each.final and each.key.startswith(_EXPIRING)]
            alive = [f"{each.key} has outlived its TTL" for each in reads if each.found]
            verdicts.append(verdict_of("expired", alive, "every value with a short TTL expired", len(reads)))
        if self._acquired and clocks_are_right:
            repeated = [key for key, count in Counter(self._acquired).items() if count > 1]
            stolen = [f"{key} was acquired again before its TTL ended" for key in repeated]
            verdicts.append(verdict_of("locked", stolen, "no lock ended early", len(self._acquired)))
        if self._has_touches and clocks_are_right:
            verdicts.append(self._check_touches(operations, losses))
        return verdicts

    def _check_touches(self, operations: Sequence[Operation], losses: Losses) -> Verdict:
        """Check that a key exists at the end if a touch extended its TTL, and is gone if a touch shortened the TTL."""
        exists = {each.key: bool(each.found) for each in operations if each.final and each.outcome == "ok"}
        touches = [
            each
            for each in self._touches
            if each.key in exists and not (self._is_ap and each.is_concurrent)
            if not self._is_ap or each.start > losses.safe_after(is_weak=each.is_weak, removes=not each.extends)
        ]
        wrong = [
            f"{each.key} {'expired' if each.extends else 'did not expire'} despite an acknowledged touch"
            for each in touches
            if exists[each.key] != each.extends
        ]
        return verdict_of("touched", wrong, "every touch took effect", len(touches))

    def _exempt_if_lost(self, number: int, operation: Operation, losses: Losses, *, is_final: bool) -> Operation:
        """Change an acknowledged AP write's outcome to unknown if a fault may legitimately have destroyed the write."""
        if not self._is_ap or operation.op == "read" or operation.outcome != "ok":
            return operation
        safe_after = losses.safe_after(
            is_weak=number in self._weak, removes=operation.op == "remove", is_final=is_final
        )
        return operation if operation.start > safe_after else replace(operation, outcome="unknown")

    def _put(self) -> None:
        element = self._new_element()
        ttl = {"ttl_ms": _DAY_MS} if self._has_ttls and self._rng.random() < 0.3 else {}
        key = self._new_key(WATCHED_PREFIX, element)
        if ttl:
            self._long_lived.add(key)
        value = element.encode()
        if self._count % _LARGE_INTERVAL == 0:
            padding = Random(self._count)
            value += _PADDING + padding.randbytes(padding.randrange(_LARGE_BYTES))
        self._add(key, element, value, ttl)

    def _acquire_lock(self) -> None:
        """Try to take one of a few locks for an hour. No holder releases its lock, so each is acquired only once."""
        key = f"lock-{self._rng.randrange(_LOCKS)}"

        def on_reply(reply: Fields | None) -> None:
            if outcome_of(reply)[0] == "ok":
                self._acquired.append(key)

        fields = {"op": "cas", "key": key.encode(), "value": b"held", "rev": 0, "ttl_ms": _HOUR_MS}
        self._session.send(self._session.choose_node(), fields, on_reply)

    def _put_expiring(self) -> None:
        element = self._new_element()
        self._add(self._new_key(_EXPIRING, element), element, element.encode(), {"ttl_ms": self._rng.randint(1, 3000)})

    def _put_and_touch(self) -> None:
        """Write a value and then extend a short TTL to a day, or shorten a TTL of a day."""
        key, extends = self._new_key(_TOUCHED, self._new_element()), self._rng.random() < 0.5
        short_ms = self._rng.randint(1, 3000)
        first_ms, second_ms = (short_ms, _DAY_MS) if extends else (_DAY_MS, short_ms)

        def touch(reply: Fields | None) -> None:
            quorum: Fields = self._quorum() if self._rng.random() < 2 / 3 else {}
            fields = {"op": "touch", "key": key.encode(), "ttl_ms": second_ms, **quorum}
            if reply is not None and "rev" in reply:
                fields["rev"] = reply["rev"]
            is_concurrent = outcome_of(reply)[0] != "ok"
            attempt = _Touch(key, self._session.now, extends, is_weak=not quorum, is_concurrent=is_concurrent)
            self._session.send(self._session.choose_node(), fields, partial(self._on_touch, attempt))

        fields = {"op": "put", "key": key.encode(), "value": b"touched", "ttl_ms": first_ms}
        self._session.send(self._session.choose_node(), fields, touch)

    def _on_touch(self, attempt: _Touch, reply: Fields | None) -> None:
        if reply is not None and reply.get("touched"):
            self._touches.append(attempt)

    def _get(self) -> None:
        if self._keys:
            self._read(self._rng.choice(self._keys), None)

    def _add_to_set(self) -> None:
        key = f"{_SETS}{self._rng.randrange(_SHARED_SETS)}"
        self._keys.append(key)

        def write(elements: tuple[str, ...], reply: Fields) -> None:
            element = self._new_element()
            self._add(key, element, ",".join((*elements, element)).encode(), {"ctx": reply["ctx"]})

        self._read(key, write)

    def _delete(self) -> None:
        if not self._deletable:
            return
        key = self._deletable.pop(self._rng.randrange(len(self._deletable)))

        def delete(elements: tuple[str, ...], reply: Fields) -> None:
            if elements:
                node = self._session.choose_node()
                number = self._begin("remove", key, node, element=elements[0])
                context = {"ctx": reply["ctx"]} if self._is_ap else {}
                fields = {"op": "delete", "key": key.encode(), **context, **self._draw_quorum(number)}
                self._session.send(node, fields, partial(self._on_write, number, elements=elements))
                if self._has_touches:
                    # The check for lost writes fails if this concurrent touch revives the key.
                    touch = {"op": "touch", "key": key.encode(), "ttl_ms": _DAY_MS}
                    self._long_lived.add(key)
                    self._session.send(self._session.choose_node(), touch, lambda _: None)

        self._read(key, delete)

    def _add(self, key: str, element: str, value: bytes, options: Fields) -> None:
        node = self._session.choose_node()
        number = self._begin("add", key, node, element=element)
        fields = {"op": "put", "key": key.encode(), "value": value, **options, **self._draw_quorum(number)}
        self._session.send(node, fields, partial(self._on_write, number))

    def _read(self, key: str, callback: Callable[[tuple[str, ...], Fields], None] | None) -> None:
        node = self._session.choose_node()
        number = self._begin("read", key, node)
        fields = {"op": "get", "key": key.encode(), **self._draw_quorum(number)}
        self._session.send(node, fields, partial(self._on_read, number, callback))

    def _on_read(
        self, number: int, callback: Callable[[tuple[str, ...], Fields], None] | None, reply: Fields | None
    ) -> None:
        outcome, error = outcome_of(reply)
        if reply is None or outcome != "ok":
            self.recorder.end(number, self._session.now, outcome, error=error)
            return
        elements = _elements(cast("list[bytes]", reply["values"]))
        self.recorder.end(number, self._session.now, "ok", found=elements)
        if callback is not None:
            callback(elements, reply)

    def _on_write(self, number: int, reply: Fields | None, elements: tuple[str, ...] | None = None) -> None:
        outcome, error = outcome_of(reply)
        operation = self.recorder.end(number, self._session.now, outcome, error=error, found=elements)
        if outcome == "ok" and operation.op == "add" and operation.key.startswith(WATCHED_PREFIX):
            self._deletable.append(operation.key)

    def _quorum(self) -> Fields:
        return {"cl": "quorum"} if self._is_ap else {}

    def _draw_quorum(self, number: int) -> Fields:
        """Require a quorum for two thirds of the AP operations. The others use the settings of the keyspace."""
        if self._is_ap and self._rng.random() < 1 / 3:
            self._weak.add(number)
            return {}
        return self._quorum()

    def _begin(self, op: Kind, key: str, node: str, *, element: str | None = None, final: bool = False) -> int:
        return self.recorder.begin(self._session.now, 0, op, key, element=element, node=node, final=final)

    def _new_element(self) -> str:
        self._count += 1
        return str(self._count)

    def _new_key(self, prefix: str, element: str) -> str:
        self._keys.append(prefix + element)
        return prefix + element


def _elements(values: Sequence[bytes]) -> tuple[str, ...]:
    texts = (value.partition(_PADDING)[0].decode() for value in values)
    return tuple(sorted({element for text in texts for element in text.split(",")}))
