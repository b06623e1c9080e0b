"""Checks the restores that run beside applications, from the clients' replies, the backup's keys and the final keys.

Each write of a tenant has a number, and leaves that number in the tenant's keys. An increment sets one bit of a
counter. A transaction appends the number to a ledger and writes a receipt. It may also add a job whose value is that
number, or acknowledge a job. A tenant's keys thus show exactly which writes they contain, and how often.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import inf
from typing import NamedTuple

type State = Mapping[bytes, Sequence[bytes]]
"""The values of each key that exists."""

COUNTER, LEDGER, RECEIPT, JOB = "counter/", "ledger/", "receipt/", "job/"
"""The prefixes of a tenant's keys. The tenant's hash tag follows, and then the number of a counter or a receipt."""
COUNTER_BITS = 32


@dataclass(slots=True)
class Write:
    """A write of an application. ``acknowledged_at`` stays infinite unless it succeeds and is not degraded.

    Attributes:
        has_failed: Whether the client has reported a definite error.
        was_fenced: Whether the error had the cause ``restoring``.
        adds_job: Whether the transaction adds a job.
        finished_job: The number of the write whose job the transaction acknowledges.
    """

    sent_at: float
    acknowledged_at: float = inf
    has_failed: bool = False
    was_fenced: bool = False
    adds_job: bool = False
    finished_job: int | None = None


class Hold(NamedTuple):
    """A period in which a client has held a tenant's lock."""

    acquired_at: float
    last_held_at: float


def untouched_violations(tag: str, writes: Mapping[int, Write], final: State) -> Iterator[str]:
    """Check a tenant that no restore has selected."""
    for number, write in writes.items():
        if write.was_fenced:
            yield f"write {number} of {tag} was refused because of another tenant's restore"
    yield from later_write_violations(tag, writes, final, -inf)
    yield from consistency_violations(tag, writes, final)


def later_write_violations(tag: str, writes: Mapping[int, Write], final: State, since: float) -> Iterator[str]:
    """Check that ``final`` has each acknowledged write that was sent after ``since``, and no write that has failed."""
    present = _numbers(tag, final)
    for number, write in writes.items():
        if write.sent_at > since and write.acknowledged_at < inf and number not in present:
            yield f"write {number} of {tag} was acknowledged at {write.acknowledged_at:.3f} s, and is lost"
    for number in present:
        if number not in writes or writes[number].has_failed:
            yield f"{tag} contains write {number}, which has failed or was never sent"


def restored_violations(
    tag: str, writes: Mapping[int, Write], backup: State, final: State, fenced_at: float
) -> Iterator[str]:
    """Check that a finished ``--exact`` restore has kept all writes of the backup, and no other earlier write."""
    saved, present = _numbers(tag, backup), _numbers(tag, final)
    for number, write in writes.items():
        if number in saved and number not in present:
            yield f"write {number} of {tag} is in the backup, but was not restored"
        if number in present and number not in saved and write.acknowledged_at < fenced_at:
            yield f"write {number} of {tag} is not in the backup, but has survived the restore"
    yield from consistency_violations(tag, writes, final)


def consistency_violations(tag: str, writes: Mapping[int, Write], state: State) -> Iterator[str]:
    """Check that each transaction is whole, and that each job is either waiting or has taken effect once."""
    ledger = _ledger(tag, state)
    receipts = [int(suffix) for suffix, _ in _rows(RECEIPT, tag, state)]
    if sorted(ledger) != sorted(receipts):
        differing = (Counter(ledger) - Counter(receipts)) + (Counter(receipts) - Counter(ledger))
        yield f"the transactions {sorted(differing)} of {tag} are half undone, or were applied twice"
    transactions = {number: write for number, write in writes.items() if number in ledger}
    added = [number for number, write in transactions.items() if write.adds_job]
    finished = [write.finished_job for write in transactions.values() if write.finished_job is not None]
    waiting = [int(json.loads(value)["value"]) for _, value in _rows(JOB, tag, state)]
    if sorted(added) != sorted(finished + waiting):
        yield f"{tag} has added the jobs {added}, but {sorted(finished)} took effect and {sorted(waiting)} are waiting"


def lock_violations(tag: str, holds: Sequence[Hold]) -> Iterator[str]:
    for earlier, later in combinations(sorted(holds), 2):
        if later.acquired_at < earlier.last_held_at:
            yield f"the lock of {tag} got a second holder at {later.acquired_at:.3f} s"


def plain_violations(
    writes: Mapping[bytes, Write], value: bytes, restored: State, final: State, safe_after: float
) -> Iterator[str]:
    """Check the target of a restore that needs an empty keyspace. An application has put ``value`` into some keys.

    ``restored`` has the keys that the restore must have written. Faults may have destroyed the writes that were sent
    before ``safe_after``.
    """
    for key, write in writes.items():
        if write.sent_at > safe_after and write.acknowledged_at < inf and value not in final.get(key, ()):
            yield f"the put of {key.decode()} was acknowledged at {write.acknowledged_at:.3f} s, and is lost"
    tried = {key for key, write in writes.items() if not write.has_failed}
    for key, values in final.items():
        if value in values and key not in tried:
            yield f"the put of {key.decode()} has failed, but was applied"
    for key, values in restored.items():
        found = final.get(key, ())
        if sorted(found) != sorted(values) and value not in found:
            yield f"{key.decode()} has {found} instead of its value in the backup"


def _numbers(tag: str, state: State) -> list[int]:
    """Return the numbers of the writes in a tenant's keys."""
    counters = [(int(suffix) * COUNTER_BITS, int(value)) for suffix, value in _rows(COUNTER, tag, state)]
    bits = [first + bit for first, value in counters for bit in range(value.bit_length()) if value >> bit & 1]
    return bits + _ledger(tag, state)


def _ledger(tag: str, state: State) -> list[int]:
    return [int(number) for _, value in _rows(LEDGER, tag, state) for number in value.split()]


def _rows(kind: str, tag: str, state: State) -> list[tuple[bytes, bytes]]:
    prefix = f"{kind}{{{tag}}}".encode()
    return [(key.removeprefix(prefix), values[0]) for key, values in state.items() if key.startswith(prefix)]
