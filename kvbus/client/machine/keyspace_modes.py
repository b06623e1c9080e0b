"""The modes and settings of the keyspaces, as the client has learned them from ``hello``."""

from collections.abc import Container, Mapping
from functools import partial
from typing import cast

from kvbus.client.api.operation import Operation, OwnRequest
from kvbus.client.api.options import RequestParams
from kvbus.client.api.requests import PROTOCOL_VERSION
from kvbus.client.machine.batching import DEFAULT_DEADLINE_MS
from kvbus.client.replies import Fields, Outcome
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.placement.ring import key_hash, partition_of, partition_shift
from kvbus.core.placement.tags import tag_of
from kvbus.core.quorum import as_count

_REFRESH_SECONDS, _RECENT_SECONDS = 60.0, 1.0
"""A keyspace can be changed or added while a connection lasts. The second interval applies in case of doubt."""
_HELLO = RequestParams(DEFAULT_KEYSPACE, DEFAULT_DEADLINE_MS, (("v", PROTOCOL_VERSION),))


class KeyspaceModes:
    """Outdated knowledge loses no write: a node refuses an id in an AP keyspace, and a batch that spans partitions.

    Attributes:
        is_known: Whether any node has replied to a hello.
        ap: The keyspaces whose writes cannot be repeated. A reply with a revision removes its keyspace.
        puts_answer_gets: The keyspaces in which a get directly after a successful put can only return that put's value.
    """

    def __init__(self) -> None:
        self.is_known, self._asked_at, self._learned_at = False, 0.0, 0.0
        self.ap: set[str] = set()
        self.puts_answer_gets: Container[str] = ()
        self._listed: Container[str] = ()
        # The placement of each CP keyspace whose writes may be batched.
        self._placements: dict[str, str] = {}
        self._shift = 0

    def learn(self, hello: Fields, now: float) -> None:
        """Replace the knowledge with a node's reply to ``hello``."""
        keyspaces = {name: _as_map(settings) for name, settings in _as_map(hello.get("keyspaces")).items()}
        self.is_known, self._listed, self._placements = True, keyspaces, {}
        self._asked_at, self._learned_at = max(self._asked_at, now), now
        self.ap = {name for name, settings in keyspaces.items() if settings.get("mode") == "ap"}
        self.puts_answer_gets = {name for name, settings in keyspaces.items() if _put_answers_get(settings)}
        if type(partitions := hello.get("partitions")) is int:
            self._shift = partition_shift(partitions)
            for name, settings in keyspaces.items():
                if settings.get("mode") == "cp":
                    self._placements[name] = str(settings.get("placement", "keys"))

    def is_recent(self, now: float) -> bool:
        """Return whether a node has just confirmed the knowledge."""
        return now < self._learned_at + _RECENT_SECONDS

    def refresh(self, keyspace: str, now: float, *, is_in_doubt: bool = False) -> list[Operation]:
        """Return the hello to send, if one is due, because the client relies on its knowledge of ``keyspace``."""
        if now < self._asked_at + (
            _RECENT_SECONDS if is_in_doubt or keyspace not in self._listed else _REFRESH_SECONDS
        ):
            return []
        self._asked_at = now
        return [OwnRequest("hello", _HELLO, now, partial(self._on_hello, now))]

    def _on_hello(self, sent_at: float, outcome: Outcome) -> None:
        if isinstance(outcome, Mapping):
            self.learn(outcome, sent_at)

    def record_ap(self, keyspace: str) -> None:
        """Record that the reply to an operation has shown a keyspace to be AP."""
        self.ap.add(keyspace)
        self.stop_batching(keyspace)

    def stop_batching(self, keyspace: str) -> None:
        """Send the writes of a keyspace one by one until the next refresh, because a node has refused a batch."""
        self._placements.pop(keyspace, None)

    def partition_of(self, keyspace: str, key: bytes) -> int | None:
        """Return a key's partition, or None if the writes of its keyspace cannot be batched."""
        placement = self._placements.get(keyspace)
        return None if placement is None else partition_of(key_hash(keyspace, tag_of(placement, key)), self._shift)


def _as_map(value: object) -> Fields:
    return cast("Fields", value if isinstance(value, Mapping) else {})


def _put_answers_get(settings: Fields) -> bool:
    """Return whether a put replaces every version that a get could find, and is degraded exactly if the get is."""
    match settings:
        case {"typed": True}:
            return False
        case {"mode": "ap", "n": int(n), "r": int() | str() as r, "w": int() | str() as w}:
            count = as_count(r, n)
            return count == as_count(w, n) and (2 * count > n if isinstance(count, int) else count == "local_quorum")
        case _:
            return settings.get("mode") == "cp"
