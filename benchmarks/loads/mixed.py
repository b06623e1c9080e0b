"""A workload of gets, puts, deletes and writes with TTLs, which knows the right value of every key."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import shake_128

from benchmarks.loads.open_loop import WrongResult
from kvbus import AsyncClient, Client
from kvbus.core.placement.ring import key_hash, partition_shift

_GET_SHARE, _SESSION_SHARE = 0.5, 0.2
_SESSION_TTL_MS = 60_000
_BATCH_BYTES, _BATCH_KEYS = 2 << 20, 4000
_BULK_DEADLINE_MS = 120_000
_PREFIX = b"key-"
_PARTITION_SHIFT = partition_shift(64)


@dataclass(slots=True)
class DataSet:
    """The numbered keys of one keyspace. A change deletes every third key and gives any other key a second value.

    Attributes:
        loaded: The number of keys that have been written so far.
        changes: Maps the number of each key whose change was sent to whether the change was acknowledged.
    """

    keyspace: str
    value_bytes: int
    loaded: int = 0
    changes: dict[int, bool] = field(default_factory=dict[int, bool])

    @staticmethod
    def key(number: int) -> bytes:
        """Return a key. Its digits are reversed, so that the keys are not written in sorted order."""
        return _PREFIX + (b"%012d" % number)[::-1]

    def position(self, number: int) -> tuple[int, bytes]:
        """Return the partition and the key, by which an engine orders the keys of a keyspace."""
        key = self.key(number)
        return key_hash(self.keyspace, key) >> _PARTITION_SHIFT, key

    def values(self, number: int, *, is_changed: bool) -> list[bytes]:
        """Return the result of a get before or after the key's change. Values are incompressible."""
        if is_changed and number % 3 == 0:
            return []
        return [shake_128(b"%d %d" % (number, is_changed)).digest(self.value_bytes)]

    def load(self, addresses: Sequence[str], numbers: Sequence[int]) -> None:
        """Write the first value of each of these keys."""
        step = max(1, min(_BATCH_KEYS, _BATCH_BYTES // self.value_bytes))
        with Client(addresses, keyspace=self.keyspace, deadline_ms=_BULK_DEADLINE_MS) as client:
            for at in range(0, len(numbers), step):
                items = {self.key(each): self.values(each, is_changed=False)[0] for each in numbers[at : at + step]}
                client.put_many(items, raise_on_error=True)

    def count_wrong_keys(self, addresses: Sequence[str]) -> int:
        """Scan the keyspace, and count the keys that are missing, have a wrong value or should have been deleted."""
        is_right = bytearray(self.loaded)
        for number, is_acknowledged in self.changes.items():
            is_right[number] = not (is_acknowledged and self.values(number, is_changed=True))
        with Client(addresses, keyspace=self.keyspace, deadline_ms=_BULK_DEADLINE_MS) as client:
            for entry in client.scan(_PREFIX, with_values=True):
                number = int(entry.key.removeprefix(_PREFIX)[::-1])
                if self.changes.get(number) is not False:
                    is_right[number] = entry.values == self.values(number, is_changed=number in self.changes)
        return is_right.count(0)


async def mixed_request(data_sets: Sequence[DataSet], client: AsyncClient) -> str:
    """Send a random request to one of the data sets, and return its kind."""
    data, draw = random.choice(data_sets), random.random()
    if draw < _SESSION_SHARE or not data.loaded:
        session = b"session-%x" % random.getrandbits(64)
        await client.put(session, random.randbytes(data.value_bytes), ttl_ms=_SESSION_TTL_MS, keyspace=data.keyspace)
        return "session"
    number = random.randrange(data.loaded)
    key, state = data.key(number), data.changes.get(number)
    if draw < _SESSION_SHARE + _GET_SHARE or state is not None:
        reply = await client.get(key, keyspace=data.keyspace)
        # A change that overlaps the get allows either result.
        if (state or number not in data.changes) and reply.values != data.values(number, is_changed=bool(state)):
            raise WrongResult(f"a get in the keyspace {data.keyspace}")
        return "get"
    data.changes[number] = False
    if values := data.values(number, is_changed=True):
        await client.put(key, values[0], keyspace=data.keyspace)
    else:
        await client.delete(key, keyspace=data.keyspace)
    data.changes[number] = True
    return "change"
