"""The modes of the keyspaces, which decide whether writes may be batched and repeated."""

from collections.abc import Container

from kvbus.client.api.operation import Operation
from kvbus.client.facts import ClusterFacts
from kvbus.client.machine.batching import DEFAULT_DEADLINE_MS
from kvbus.client.machine.facts_cache import FactsCache
from kvbus.client.replies import Fields
from kvbus.core.placement.ring import key_hash, partition_of, partition_shift
from kvbus.core.placement.tags import tag_of
from kvbus.core.quorum import as_count

_REFRESH_SECONDS, _RECENT_SECONDS = 60.0, 1.0
"""A keyspace can be changed or added while a connection lasts. The second interval applies in case of doubt."""


class KeyspaceModes:
    """Outdated knowledge loses no write: a node refuses an id in an AP keyspace, and a batch that spans partitions.

    Attributes:
        cache: The cache of the facts. This object learns from each of its replies, and from each handshake.
        is_known: Whether any node has replied to a hello.
        ap: The keyspaces whose writes cannot be repeated. A reply with a revision removes its keyspace.
        puts_answer_gets: The keyspaces in which a get directly after a successful put can only return that put's value.
    """

    def __init__(self) -> None:
        self.cache = FactsCache(self.learn)
        self.is_known, self._asked_at, self._learned_at = False, 0.0, 0.0
        self.ap: set[str] = set()
        self.puts_answer_gets: Container[str] = ()
        self._listed: Container[str] = ()
        # The placement of each CP keyspace whose writes may be batched.
        self._placements: dict[str, str] = {}
        self._shift = 0

    def learn(self, facts: ClusterFacts, now: float) -> None:
        """Replace the knowledge with a node's reply to ``hello``."""
        keyspaces = facts.keyspaces.values()
        self.is_known, self._listed, self._placements = True, facts.keyspaces, {}
        self._asked_at, self._learned_at = max(self._asked_at, now), now
        self.ap = {each.name for each in keyspaces if each.mode == "ap"}
        self.puts_answer_gets = {each.name for each in keyspaces if _put_answers_get(each.settings)}
        if facts.partitions is not None:
            self._shift = partition_shift(facts.partitions)
            self._placements = {each.name: each.placement for each in keyspaces if each.mode == "cp"}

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
        return [self.cache.renew(now, DEFAULT_DEADLINE_MS)]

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
