"""Batches for ``retry_writes``: the puts and deletes of one partition share a transaction, and so its id.

A transaction for each key would cost ten times as much as a batch. An id is stored with its partition, and partitions
never split, so one id protects all keys of that partition.
"""

from collections.abc import Iterable, Iterator, Sequence

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.machine.keyspace_modes import KeyspaceModes
from kvbus.core.transaction import MAX_BYTES, TXN

_MAX_BYTES = MAX_BYTES // 4


class _Group:
    __slots__ = ("size_bytes", "writes")

    def __init__(self) -> None:
        self.writes: dict[bytes, Operation] = {}
        self.size_bytes = 0


def grouped(operations: Iterable[Operation], modes: KeyspaceModes, max_keys: int) -> Iterator[Sequence[Operation]]:
    """Yield each operation once, together with the other writes that can share its transaction."""
    groups: dict[tuple[RequestParams, float, int], _Group] = {}
    for operation in operations:
        key, value, params = operation.key or b"", operation.value or b"", operation.params
        is_plain = operation.kind in ("put", "delete") and operation.ctx is None and not operation.alone
        partition = modes.partition_of(params.keyspace, key) if is_plain else None
        if partition is None or type(value) is not bytes or any(name != "ttl_ms" for name, _ in params.options):
            yield (operation,)
            continue
        name, size_bytes = (params, operation.deadline, partition), len(key) + len(value)
        group = groups.get(name) or groups.setdefault(name, _Group())
        if group.writes and (
            len(group.writes) >= max_keys or group.size_bytes + size_bytes > _MAX_BYTES or key in group.writes
        ):
            yield [*group.writes.values()]
            group = groups[name] = _Group()
        group.writes[key] = operation
        group.size_bytes += size_bytes
    for group in groups.values():
        yield [*group.writes.values()]


def transaction_of(writes: Sequence[Operation]) -> Operation:
    first = writes[0]
    puts = tuple((each.key, each.value) for each in writes if each.value is not None)
    deletes = tuple(each.key for each in writes if each.value is None)
    fields = (("put", puts), ("delete", deletes), ("same_partition", True))
    transaction = Operation(TXN, first.params.with_fields(fields), first.key)
    transaction.deadline = first.deadline
    return transaction
