"""The refusal of a keyspace that keeps siblings. A cache cannot show them, so it would have to drop writes."""

from math import inf
from time import monotonic

from kvbus.client import Client, GetReply, PutReply
from kvbus.client.facts import ClusterFacts
from kvbus.errors import ConfigError

_RECHECK_SECONDS = 1.0
_LINEARIZABLE_RECHECK_SECONDS = 60.0
"""A linearizable keyspace needs fewer checks, because each reply to a read or a put shows whether it was switched."""


class KeyspaceCheck:
    """Follows the settings of a client's keyspace. Each method raises ``ConfigError`` if it keeps siblings."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._due_at, self._is_linearizable = -inf, False

    def before_call(self) -> None:
        """Read the settings, unless they were recently found to be suitable."""
        if monotonic() < self._due_at:
            return
        if (keyspace := ClusterFacts(self._client.hello()).keyspaces.get(self._client.keyspace)) is None:
            # The call itself reports the missing keyspace.
            return
        if keyspace.keeps_siblings:
            raise ConfigError(
                f"keyspace {keyspace.name} keeps siblings, so a cache in it would lose writes; give the cache a "
                "keyspace of its own with: kvbus keyspace add NAME --mode cp, or, if availability matters more than "
                "exact add and incr, with: kvbus keyspace add NAME --conflicts newest"
            )
        self._is_linearizable = keyspace.capabilities.is_linearizable
        self._due_at = monotonic() + (_LINEARIZABLE_RECHECK_SECONDS if self._is_linearizable else _RECHECK_SECONDS)

    def after_reply(self, reply: GetReply | PutReply) -> None:
        """Read the settings again if the reply shows that they have changed."""
        has_siblings = isinstance(reply, GetReply) and len(reply.values) > 1
        if has_siblings or (self._is_linearizable and reply.rev is None):
            self._due_at = -inf
            self.before_call()
