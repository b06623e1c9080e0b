"""The checker ``fed``: a consumer of a change feed receives every committed change exactly once, or ``HistoryLost``.

Each put has a unique value, so a change identifies its write. Each key begins with a hash tag.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from kvbus.client.api.watch import Change
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of

Values = Mapping[bytes, bytes | None]


@dataclass(slots=True)
class Write:
    """A put, a delete or a transaction. The value of a delete is None.

    Attributes:
        rev: The revision in a successful reply.
        may_have_committed: False if every attempt has definitely failed.
    """

    values: Values
    sent_at: float
    has_ttl: bool = False
    rev: int | None = None
    may_have_committed: bool = False


@dataclass(slots=True)
class Subscription:
    """All that one consumer has stored from its start without a cursor, over any number of crashes.

    Attributes:
        started_at: The time of the first batch.
        scanned: The values that the consumer has read after that batch.
        loss: The cause of the ``HistoryLost`` that has ended the subscription, if any.
    """

    started_at: float
    cursor: bytes
    scanned: Values | None = None
    batches: list[list[Change]] = field(default_factory=list[list[Change]])
    loss: str = ""
    lost_at: float = inf


_Puts = Mapping[bytes | None, Write]
"""The write of each value."""


def check_feed(
    writes: Sequence[Write],
    subscriptions: Sequence[Subscription],
    final: Values,
    causes: Collection[str],
    retention_seconds: float,
) -> Verdict:
    """Check the subscriptions. Those without a loss must have caught up with the values ``final``.

    ``causes`` are those that the run justifies at any time. Otherwise, a cursor must be ``retention_seconds`` old.
    """
    puts: _Puts = {value: write for write in writes for value in write.values.values() if value is not None}
    problems: list[str] = []
    for each in subscriptions:
        problems += [*_wrong_changes(each, writes, puts), *_missed_writes(each, writes)]
        if not each.loss:
            problems += _differences(each, final)
        elif each.loss not in causes and not (each.loss == "too_old" and _age_seconds(each, puts) >= retention_seconds):
            problems.append(
                f"a consumer got HistoryLost with the cause {each.loss} at {each.lost_at:.1f} s for no reason"
            )
    count = sum(len(batch) for each in subscriptions for batch in each.batches)
    return verdict_of("fed", problems, "each consumer received every change once and in order", count)


def _tag(key: bytes) -> bytes:
    return key.partition(b"}")[0]


def _changes(subscription: Subscription) -> Iterator[tuple[bytes, bytes | None, int]]:
    return ((each.key or b"", each.value, each.rev or 0) for batch in subscription.batches for each in batch)


def _wrong_changes(subscription: Subscription, writes: Sequence[Write], puts: _Puts) -> Iterator[str]:
    """Find the changes that are repeated, out of order, invented or parted from their transaction."""
    latest, tag_revs, seen = dict[bytes, tuple[bytes | None, int]](), dict[bytes, int](), set[bytes]()
    deletes = {
        (key, each.rev) for each in writes if each.may_have_committed for key, value in each.values.items() if not value
    }
    for key, value, rev in _changes(subscription):
        previous, previous_rev = latest.get(key, (None, 0))
        if rev <= previous_rev or rev < tag_revs.get(_tag(key), 0) or value in seen:
            yield f"the change of {key!r} at revision {rev} arrived twice or out of order"
        if value is not None:
            seen.add(value)
            write = puts.get(value)
            if (
                write is None
                or not write.may_have_committed
                or write.values.get(key) != value
                or write.rev not in (None, rev)
            ):
                yield f"{key!r} changed to {value!r} at revision {rev}, but no such write has committed"
        elif previous_rev and previous is None:
            yield f"{key!r} was deleted at revision {rev}, although it did not exist"
        elif previous in puts and not puts[previous].has_ttl and deletes.isdisjoint([(key, rev), (key, None)]):
            yield f"{key!r} was deleted at revision {rev}, but no such delete has committed"
        latest[key], tag_revs[_tag(key)] = (value, rev), rev
    batch_of: dict[tuple[bytes, int | None], int] = {}
    for number, batch in enumerate(subscription.batches):
        values = {each.value for each in batch}
        for each in batch:
            parts = puts[each.value].values.values() if each.value in puts else ()
            is_split = batch_of.setdefault((_tag(each.key or b""), each.rev), number) != number
            if is_split or not values.issuperset(filter(None, parts)):
                yield f"the batch with {each.key!r} at revision {each.rev} lacks a part of that transaction"


def _missed_writes(subscription: Subscription, writes: Sequence[Write]) -> Iterator[str]:
    """Find the acknowledged writes that a subscription has passed without receiving them."""
    revs, values, tag_revs = dict[bytes, list[int]](), dict[bytes, list[bytes | None]](), dict[bytes, int]()
    for key, value, rev in _changes(subscription):
        revs.setdefault(key, []).append(rev)
        values.setdefault(key, []).append(value)
        tag_revs[_tag(key)] = rev
    for write in writes:
        if write.rev is None or write.sent_at <= subscription.started_at:
            continue
        for key, value in write.values.items():
            is_passed = not subscription.loss or write.rev <= tag_revs.get(_tag(key), 0)
            count = bisect_right(revs.get(key, []), write.rev)
            if is_passed and (values[key][count - 1] if count else None) != value:
                yield f"a consumer missed the write of {value!r} to {key!r} at revision {write.rev}"


def _differences(subscription: Subscription, final: Values) -> Iterator[str]:
    copy = {**(subscription.scanned or {}), **{key: value for key, value, _ in _changes(subscription)}}
    for key, value in final.items():
        if copy.get(key) != value:
            yield f"{key!r} has {value!r} in the end, but a consumer has {copy.get(key)!r}"


def _age_seconds(subscription: Subscription, puts: _Puts) -> float:
    """Return an upper bound on the age of the first change that a lost subscription has not received."""
    sent_at = {_tag(key): -inf for write in puts.values() for key in write.values}
    sent_at |= {_tag(key): puts[value].sent_at for key, value, _ in _changes(subscription) if value in puts}
    return subscription.lost_at - min(sent_at.values(), default=-inf)
