"""The checker ``indexed``: a query returns exactly the records that match, in the order of their fields and keys.

The checker knows nothing of the encoding of entries. For each key, it collects the values that the key may have had
between the request and its reply, and compares them as Python values.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple


class Ticket(NamedTuple):
    """A record. ``serial`` identifies its write."""

    status: str
    rank: int
    serial: int


@dataclass(slots=True)
class Write:
    """A write of one key that has not failed for certain.

    Attributes:
        ticket: The value, or None for a delete or a touch.
        ended_at: The time of the acknowledgement, or infinity if there was none.
    """

    ticket: Ticket | None
    started_at: float
    has_ttl: bool = False
    is_touch: bool = False
    ended_at: float = inf


class Query(NamedTuple):
    """The tickets with a rank from ``start`` up to ``end``. With a ``tag``, they must also have it and ``status``."""

    tag: bytes | None
    status: str
    start: int
    end: int
    reverse: bool = False

    def matches(self, key: bytes, ticket: Ticket | None) -> bool:
        if ticket is None or not self.start <= ticket.rank < self.end:
            return False
        return self.tag is None or (b"{%b}" % self.tag in key and ticket.status == self.status)


class Answer(NamedTuple):
    """The first page of a query, or its count if ``rows`` is None."""

    query: Query
    started_at: float
    ended_at: float
    rows: Sequence[tuple[bytes, Ticket]] | None
    counted: int
    is_complete: bool


def wrong_answers(writes: Mapping[bytes, Sequence[Write]], answers: Sequence[Answer]) -> list[str]:
    """Describe each answer that contradicts the writes of a key."""
    return [
        f"{answer.query} at {answer.started_at:.3f} s {problem}"
        for answer in answers
        for problem in _problems(answer, {key: _possible(each, answer) for key, each in writes.items()})
    ]


def _possible(writes: Sequence[Write], answer: Answer) -> list[Ticket | None]:
    """Return the values that a key may have had during a query. None stands for its absence."""
    begun = [each for each in writes if each.started_at <= answer.ended_at]
    changes = [each for each in begun if not each.is_touch]
    replaced_at = max((each.started_at for each in changes if each.ended_at < answer.started_at), default=-inf)
    current = [each for each in changes if each.ended_at >= replaced_at]
    may_be_absent = replaced_at == -inf or any(each.has_ttl and each.ended_at >= replaced_at for each in begun)
    return [*(each.ticket for each in current), *[None] * may_be_absent]


def _problems(answer: Answer, possible: Mapping[bytes, Sequence[Ticket | None]]) -> Iterator[str]:
    query = answer.query
    certain = [key for key, tickets in possible.items() if all(query.matches(key, each) for each in tickets)]
    if answer.rows is None:
        most = sum(any(query.matches(key, each) for each in tickets) for key, tickets in possible.items())
        if not len(certain) * answer.is_complete <= answer.counted <= most:
            yield f"counted {answer.counted} records, but {len(certain)} to {most} match"
        return
    for key, ticket in answer.rows:
        if not query.matches(key, ticket):
            yield f"returned {key!r} with {ticket}, which does not match"
        elif ticket not in possible.get(key, ()):
            yield f"returned {key!r} with {ticket}, which was not its value then"
    order, returned = [(ticket.rank, key) for key, ticket in answer.rows], dict(answer.rows)
    if order != sorted(order, reverse=query.reverse) or len(returned) < len(order):
        yield f"returned rows out of order or twice: {order}"
    for key in certain:
        positions = [(ticket.rank, key) for ticket in possible[key] if ticket]
        is_reached = order and (min(positions) > order[-1] if query.reverse else max(positions) < order[-1])
        if key not in returned and (answer.is_complete or is_reached):
            yield f"omitted {key!r}, which has {possible[key]}"
