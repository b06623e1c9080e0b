"""A sample of a node's traffic, which finds the keys and the clients that cause the most load.

The sample counts every operation, but it keeps only a bounded number of counters. When there are too many, it discards
all but the largest, as in lossy counting (Manku and Motwani, VLDB 2002). A count is therefore a lower bound, which is
exact for a key that was hot throughout.
"""

from collections import Counter
from collections.abc import Hashable, Sequence

from kvbus.core.request import Call, ClientIdentity, ClientOrigin

MAX_SAMPLE_SECONDS = 300
REPORTED_RANKS = 100
"""The number of keys or clients that a node reports for each ranking."""
_MAX_COUNTERS, _KEPT_COUNTERS = 8192, 512

KeyName = tuple[str, bytes]
"""A keyspace and a key."""


class TrafficSample:
    """The operations that a node answers before the monotonic time ``ends_at``.

    Attributes:
        operations: The number of all operations in the sample.
        size_bytes: The size of their requests and replies.
    """

    def __init__(self, ends_at: float) -> None:
        self.ends_at = ends_at
        self.operations = self.size_bytes = 0
        self.key_operations: Counter[KeyName] = Counter()
        self.key_bytes: Counter[KeyName] = Counter()
        self.client_operations: Counter[ClientIdentity] = Counter()

    def add(self, call: Call, sent_bytes: int) -> None:
        """Count a client's call that has just been answered. A scan counts for its client, but for no key."""
        assert isinstance(call.origin, ClientOrigin)
        operations, size_bytes, keyspace = len(call.tokens), call.request_bytes + sent_bytes, call.keyspace or ""
        self.operations += operations
        self.size_bytes += size_bytes
        self.client_operations[call.origin.identity()] += operations
        if len(self.client_operations) > _MAX_COUNTERS:
            self.client_operations = Counter(dict(self.client_operations.most_common(_KEPT_COUNTERS)))
        if call.kind == "scan":
            return
        names = [(keyspace, key) for key in call.all_keys]
        self.key_operations.update(names)
        key_bytes = self.key_bytes
        for name, size in zip(names, _sizes(call, size_bytes), strict=True):
            key_bytes[name] = key_bytes.get(name, 0) + size
        if len(key_bytes) > _MAX_COUNTERS:
            kept = self.top_keys(_KEPT_COUNTERS)
            self.key_operations, self.key_bytes = _only(self.key_operations, kept), _only(key_bytes, kept)

    def top_keys(self, count: int) -> list[KeyName]:
        """Return the ``count`` keys with the most operations, together with the ``count`` keys with the most bytes."""
        return list(dict(self.key_operations.most_common(count) + self.key_bytes.most_common(count)))


def _sizes(call: Call, size_bytes: int) -> list[int]:
    """Divide the bytes of a call among its keys. In a batch, each key gets its values and an equal part of the rest."""
    count = len(call.all_keys)
    if not call.packed:
        return [size_bytes // count] * count
    if call.kind == "get":
        sizes = [sum(map(len, values)) for values in call.values]
    else:
        sizes = [len(value or b"") for value in call.written_values]
    rest = max(0, size_bytes - sum(sizes)) // count
    return [size + rest for size in sizes]


def _only[Name: Hashable](counts: Counter[Name], names: Sequence[Name]) -> Counter[Name]:
    return Counter({name: counts[name] for name in names})
