"""The register workload of CP runs: get, put, delete and cas on a few keys, with a unique value for every write.

The keys change every few seconds, which keeps the linearizability search for each key short.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import cast

from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.timeline import Timeline
from kvbus.testing.history import Kind, Outcome
from kvbus.testing.recorder import Recorder

DEADLINE_MS = 2000
CLIENT_TIMEOUT_SECONDS = DEADLINE_MS / 1000 + 0.25
_KEY_SECONDS = 4.0
_ABSENT = 0
_MAX_IN_FLIGHT = 4
"""The limit on requests in flight per client. Writes with unknown outcomes slow the linearizability search."""


def register_key(seconds: float, number: int) -> str:
    """Return the key that register ``number`` has at ``seconds`` after the start of the workload."""
    return f"{int(seconds / _KEY_SECONDS)}-{number}"


@dataclass(eq=False)
class RegisterClient:
    """A client that uses one node. Its operations depend only on its own random generator and on the replies."""

    number: int
    node: str
    client: PlainClient
    rng: Random
    timeline: Timeline
    recorder: Recorder
    keys: int
    keyspace: str | None = None

    def __post_init__(self) -> None:
        self._options = {"deadline_ms": DEADLINE_MS, **({"ks": self.keyspace} if self.keyspace else {})}
        self._values = self._in_flight = 0
        self._started_at = self.timeline.now

    def work(self, seconds: float, rate: float) -> None:
        """Issue about ``rate`` operations per second for ``seconds``, or fewer while replies are outstanding."""
        self._started_at = self.timeline.now
        self._schedule_next(self._started_at + seconds, rate)

    def get(self, key: str, callback: Callable[[int], object] = lambda rev: None, *, final: bool = False) -> None:
        """Read a key. If the read succeeds, ``callback`` receives the revision."""
        number = self._begin("get", key, final=final)
        self._send({"op": "get", "key": key.encode()}, partial(self._on_read, number, callback=callback))

    def scan(self, keys: list[str]) -> None:
        """Read ``keys`` with a paginated scan, and record one final get per key."""
        numbers = {key: self._begin("get", key, final=True) for key in keys}
        self._next_page(numbers, {}, None)

    def _schedule_next(self, end: float, rate: float) -> None:
        wait = self.rng.expovariate(rate)
        if self.timeline.now + wait < end:
            self.timeline.at(self.timeline.now + wait, partial(self._on_timer, end, rate))

    def _on_timer(self, end: float, rate: float) -> None:
        if self._in_flight < _MAX_IN_FLIGHT:
            self._random_operation()
        self._schedule_next(end, rate)

    def _random_operation(self) -> None:
        rng = self.rng
        seconds = self.timeline.now - self._started_at
        keys = [register_key(seconds, number) for number in rng.sample(range(self.keys), min(3, self.keys))]
        draw = rng.random()
        if draw < 0.35:
            self.get(keys[0])
        elif draw < 0.42:
            self._mget(keys)
        elif draw < 0.65:
            self._write("put", keys[0], self._new_value())
        elif draw < 0.72:
            self._mput(keys)
        elif draw < 0.78:
            self._write("delete", keys[0], None)
        elif draw < 0.82:
            self._write("cas", keys[0], self._new_value(), _ABSENT)
        else:
            value = None if rng.random() < 0.1 else self._new_value()
            self.get(keys[0], lambda rev: self._write("cas", keys[0], value, rev))

    def _write(self, op: Kind, key: str, value: str | None, expected: int | None = None) -> None:
        fields: dict[str, object] = {"op": op, "key": key.encode()}
        if value is not None:
            fields["value"] = value.encode()
        if expected is not None:
            fields["rev"] = expected
        number = self._begin(op, key, value=value, expected=expected)
        self._send(fields, partial(self._on_write, number))

    def _mput(self, keys: list[str]) -> None:
        values = [self._new_value() for _ in keys]
        numbers = [self._begin("put", key, value=value) for key, value in zip(keys, values, strict=True)]
        fields = {"op": "mput", "keys": [key.encode() for key in keys], "values": [value.encode() for value in values]}
        self._send(fields, partial(self._on_batch_reply, numbers, self._on_write))

    def _mget(self, keys: list[str]) -> None:
        numbers = [self._begin("get", key) for key in keys]
        fields = {"op": "mget", "keys": [key.encode() for key in keys]}
        self._send(fields, partial(self._on_batch_reply, numbers, self._on_read))

    def _on_batch_reply(
        self, numbers: list[int], callback: Callable[[int, Fields | None], object], reply: Fields | None
    ) -> None:
        """Split the reply to a batch into one reply per operation."""
        if reply is None or reply["ok"] is not True:
            for number in numbers:
                callback(number, reply)
            return
        errors = dict(cast("list[tuple[int, object]]", reply["errors"]))
        revisions = cast("list[int]", reply["revs"])
        values = cast("list[object]", reply.get("values", revisions))
        for index, number in enumerate(numbers):
            answer = {"ok": True, "rev": revisions[index], "values": values[index]}
            callback(number, {"ok": False, "error": errors[index]} if index in errors else answer)

    def _next_page(self, numbers: Mapping[str, int], scanned: dict[str, str], cursor: object) -> None:
        fields: dict[str, object] = {"op": "scan", "with_values": True, "limit": 10}
        if cursor is not None:
            fields["cursor"] = cursor
        self._send(fields, partial(self._on_page, numbers, scanned))

    def _on_page(self, numbers: Mapping[str, int], scanned: dict[str, str], reply: Fields | None) -> None:
        if reply is None or reply["ok"] is not True:
            for number in numbers.values():
                self._fail(number, reply)
            return
        keys, values = cast("list[bytes]", reply["keys"]), cast("list[list[bytes]]", reply["values"])
        scanned.update((key.decode(), each[0].decode()) for key, each in zip(keys, values, strict=True))
        if reply["cursor"] is not None:
            self._next_page(numbers, scanned, reply["cursor"])
            return
        for key, number in numbers.items():
            self.recorder.end(number, self.timeline.now, "ok", found=[scanned[key]] if key in scanned else [])

    def _on_read(self, number: int, reply: Fields | None, callback: Callable[[int], object] = lambda rev: None) -> None:
        if reply is None or reply["ok"] is not True:
            self._fail(number, reply)
            return
        rev = cast("int", reply["rev"])
        values = [value.decode() for value in cast("list[bytes]", reply["values"])]
        self.recorder.end(number, self.timeline.now, "ok", found=values, rev=rev)
        callback(rev)

    def _on_write(self, number: int, reply: Fields | None) -> None:
        if reply is None or reply["ok"] is not True:
            self._fail(number, reply)
        else:
            self.recorder.end(number, self.timeline.now, "ok", rev=cast("int", reply["rev"]))

    def _fail(self, number: int, reply: Fields | None) -> None:
        if reply is None:
            self.recorder.end(number, self.timeline.now, "unknown")
            return
        error = cast("Fields", reply["error"])
        code = cast("str", error["code"])
        outcome: Outcome = "failed" if error["definite"] is True else "unknown"
        rev = cast("int", error["rev"]) if code == "conflict" else None
        self.recorder.end(number, self.timeline.now, outcome, error=code, rev=rev)

    def _send(self, fields: Fields, callback: Callable[[Fields | None], object]) -> None:
        def on_reply(reply: Fields | None) -> None:
            self._in_flight -= 1
            callback(reply)

        self._in_flight += 1
        self.client.ask({**fields, **self._options}, on_reply, patience=CLIENT_TIMEOUT_SECONDS)

    def _new_value(self) -> str:
        self._values += 1
        return f"{self.number}.{self._values}"

    def _begin(
        self, op: Kind, key: str, *, value: str | None = None, expected: int | None = None, final: bool = False
    ) -> int:
        return self.recorder.begin(
            self.timeline.now, self.number, op, key, value=value, expected=expected, node=self.node, final=final
        )
