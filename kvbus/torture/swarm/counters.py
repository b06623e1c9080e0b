"""The counter workload of a CP keyspace: each increment has an id, and clients repeat increments at random."""

from functools import partial
from random import Random
from typing import cast

from kvbus.sim.plain_client import Fields
from kvbus.testing.verdict import Verdict
from kvbus.torture.swarm.session import Session, outcome_of

_PERSISTENT, _EXPIRING = b"counter", b"expiring-counter"
_TTL_MS = 1500


class Counters:
    """Checks that an increment counts exactly once, however often it is sent."""

    def __init__(self, session: Session, rng: Random, *, has_ttls: bool) -> None:
        self._session, self._rng = session, rng
        self._keys = (_PERSISTENT, _EXPIRING) if has_ttls else (_PERSISTENT,)
        # One entry per increment, indexed by its id: the counter's key, and the values that its replies returned.
        self._increments: list[tuple[bytes, list[int]]] = []
        self._final: int | None = None

    def run_random_operation(self) -> None:
        """Send a new increment, or repeat an earlier one."""
        rng = self._rng
        is_new = not self._increments or rng.random() < 0.6
        if is_new:
            self._increments.append((rng.choice(self._keys), []))
        number = len(self._increments) - 1 if is_new else rng.randrange(len(self._increments))
        key, results = self._increments[number]
        fields = {"op": "incr", "key": key, "once": b"%d" % number, **({"ttl_ms": _TTL_MS} if key == _EXPIRING else {})}
        self._session.send(self._session.choose_node(), fields, partial(self._on_increment, results))

    def read_all(self) -> None:
        """Read the final value of the counter that has no TTL."""
        self._session.send(self._session.choose_member(), {"op": "get", "key": _PERSISTENT}, self._on_final_read)

    def verdict(self) -> Verdict:
        """Check the replies against each other and against the final value."""
        violation = self._violation()
        reason = violation or "every increment counted once"
        return Verdict(checker="counted once", ok=not violation, reason=reason, judged=len(self._increments))

    def _violation(self) -> str:
        for number, (key, results) in enumerate(self._increments):
            if len(set(results)) > 1:
                return f"increment {number} of {key.decode()} returned {results}"
        persistent = [results for key, results in self._increments if key == _PERSISTENT]
        numbers = [results[0] for results in persistent if results]
        if len(set(numbers)) < len(numbers):
            return f"two increments returned the same number: {sorted(numbers)}"
        if self._final is None:
            return "the final read of the counter failed"
        highest = max(numbers, default=0)
        if not highest <= self._final <= len(persistent):
            return f"the counter is {self._final} after {len(persistent)} increments that returned up to {highest}"
        return ""

    @staticmethod
    def _on_increment(results: list[int], reply: Fields | None) -> None:
        if reply is not None and outcome_of(reply)[0] == "ok":
            results.append(cast("int", reply["number"]))

    def _on_final_read(self, reply: Fields | None) -> None:
        if reply is not None and outcome_of(reply)[0] == "ok":
            self._final = int(next(iter(cast("list[bytes]", reply["values"])), b"0"))
