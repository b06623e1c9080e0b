"""``modify``: read a key, write what the caller makes of it, and begin again where somebody else was faster."""

from __future__ import annotations

from collections.abc import Callable

from kvbus.client.api.options import READ_OPTIONS, WRITE_OPTIONS, Terms, terms, to_bytes
from kvbus.client.api.requests import Asked, Make, Request, Text
from kvbus.client.failures import Siblings, Unreachable
from kvbus.client.replies import GetReply, Outcome, PutReply
from kvbus.errors import BadRequest, ClientError, Conflict, TooManySiblings, Unsupported

Merge = Callable[[list[bytes]], Text]

_WITH_TTL = (("with_ttl", True),)
_DEADLINE_STEPS = 100
"""In how many steps a deadline goes down: requests that are sent together share a frame where they have the same."""
# Found by simulation: of 24 writers hardly one misses its deadline, and the nodes have few writes to refuse.
_FIRST_PAUSE = 8
"""The longest first pause, in times of what the try took; it doubles from try to try."""
_MOST_DOUBLINGS = 10
_PAUSE_SHARE = 1 / 4
"""A pause takes at most this part of the time that is left."""
_TURN_SHARE = 9 / 10
"""The longest wait for the turn, as a part of the deadline: what is left must do for a read and a write."""
_IMPATIENCE = 8
"""The power with which pauses get shorter towards the deadline."""


class Absent(Exception):
    """There is no value to go on with."""


def new_life(ttl_ms: int) -> int:
    """Return the time to live that a touch gives; raise ``TypeError`` for none, which would keep the old one."""
    if type(ttl_ms) is not int:
        raise TypeError(f"ttl_ms must be an int, not {type(ttl_ms).__name__}")
    return ttl_ms


def same(found: list[bytes]) -> bytes:
    """Keep the one value that there is.

    Raises:
        Absent: there is none.
        Siblings: there are several.
    """
    if not found:
        raise Absent
    if len(found) > 1:
        raise Siblings(found, None)
    return found[0]


class Modification:
    """One call of ``modify``: what to ask next, after which ``pause`` (seconds), until there is a ``reply``.

    Calls of one client on one ``place``, keyspace and key, take turns, so that only other clients are ever faster.
    The deadline is for all waiting together; the time that ``merge`` takes does not count. ``random`` returns numbers
    from 0 to 1.
    """

    def __init__(self, own: Terms, key: object, merge: Merge, asked: Asked, random: Callable[[], float]) -> None:
        self._writing = terms(own, asked, WRITE_OPTIONS, "modify")
        shared = {name: asked.get(name) for name in ("cl", "deadline_ms", "keyspace")}
        self._reading = terms(own, shared, READ_OPTIONS, "modify")
        self._keeps_life = asked.get("ttl_ms") is None
        self._key = to_bytes(key, "key")
        self.place = self._writing.keyspace, self._key
        self.patience = self._writing.deadline_ms / 1000 * _TURN_SHARE
        self._merge = merge
        self._random = random
        self._found: GetReply | None = None
        self._value = b""
        self._tries = 0
        self._waited = 0.0
        self._try_begun: float = 0.0
        self._asked_at = 0.0
        self.pause = 0.0
        self.reply: PutReply | None = None

    def begin(self, has_turn: bool, waited: float) -> None:
        """Take note of ``waited`` seconds until the turn came, or did not come within ``patience``.

        Raises:
            Conflict: it did not.
        """
        if not has_turn:
            raise Conflict(
                "earlier calls of modify on this key through the same client took all the time, and nothing was"
                " written; give it a longer deadline_ms, or change more in one call"
            )
        self._waited = self._try_begun = waited

    def request(self, make: Make[Request], now: float) -> Request:
        """Return the next request: a read, or the write of what was made of it."""
        self._asked_at = now
        found, deadline_ms = self._found, self._writing.deadline_ms
        step_ms = max(1, deadline_ms // _DEADLINE_STEPS)
        left_ms = deadline_ms - int(self._waited * 1000) // step_ms * step_ms
        if found is None:
            reading = self._reading.beside(_WITH_TTL if self._keeps_life else ())
            return make("get", reading._replace(deadline_ms=left_ms), self._key, None, None)
        writing = self._writing._replace(deadline_ms=left_ms)
        if self._keeps_life and found.values and None not in found.ttls_ms:
            writing = writing.beside((("ttl_ms", max(1, *filter(None, found.ttls_ms))),))
        if found.rev is None:
            return make("put", writing, self._key, self._value, found.ctx)
        return make("cas", writing.beside((("rev", found.rev),)), self._key, self._value, None)

    def take(self, outcome: Outcome, now: float) -> None:
        """Take the answer to the last request.

        Raises:
            ClientError: the request failed, or others were faster until the deadline; then nothing was written.
            TypeError: ``merge`` returned no value. Its own exceptions pass through.
        """
        self._waited += now - self._asked_at
        self.pause = 0.0
        if isinstance(outcome, PutReply):
            self.reply = outcome
        elif isinstance(outcome, GetReply):
            if self._waited * 1000 >= self._writing.deadline_ms:
                raise Unreachable("the deadline passed while the key was read, and nothing was written")
            self._found, self._value = outcome, to_bytes(self._merge(outcome.values), "what merge returns")
        elif isinstance(outcome, Conflict | TooManySiblings):
            self._begin_again(outcome)
        elif isinstance(outcome, BadRequest) and self._found is None and self._keeps_life:
            # A node of an earlier version does not tell how long a value lives.
            self._keeps_life = False
        elif isinstance(outcome, Unsupported):
            raise Unsupported(f"in modify, {outcome.message}", details=outcome.details)
        elif isinstance(outcome, ClientError):
            raise outcome

    def _begin_again(self, refusal: ClientError) -> None:
        """Read again, after a pause that grows from try to try. Whoever has waited for long goes before the others."""
        self._tries += 1
        took = self._waited - self._try_begun
        deadline = self._writing.deadline_ms / 1000
        left = deadline - self._waited
        if left <= took:
            # The outcome of a write that the deadline cuts off would be unknown.
            raise type(refusal)(
                f"others wrote the key in each of {self._tries} tries, and nothing was written; give it a longer"
                f" deadline_ms ({refusal.message})",
                details=refusal.details,
            )
        doublings = min(self._tries - 1, _MOST_DOUBLINGS)
        longest = min(took * _FIRST_PAUSE * (1 << doublings), left * _PAUSE_SHARE)
        self.pause = self._random() * longest * pow(left / deadline, _IMPATIENCE)
        self._waited += self.pause
        self._try_begun = self._waited
        self._found = None
