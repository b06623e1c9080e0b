"""The leader's check of writes against the fences of restores. See :mod:`kvbus.core.topology.fences`.

The leader decides, because a write may have been admitted before the fence was opened, and because only the key's
record shows whether a touch or a delete concerns a lock. A restore leaves locks alone, so their holders pass.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from kvbus.core.keyspace import ENGINE_HEAD_BYTES, partition_of_key
from kvbus.core.lock_ids import is_lock
from kvbus.core.topology import Topology
from kvbus.core.topology.fences import RestoreFence, restore_write_error
from kvbus.errors import ClientError
from kvbus_modes.cp.raft.entries import REVISION_BYTES, read_record
from kvbus_modes.cp.requests.counters import PendingRecords
from kvbus_modes.cp.requests.group_request import GroupRequest, Puts, RestorePuts, Txn, Updates, result_count
from kvbus_modes.cp.requests.transactions import stored_value


class _Access(NamedTuple):
    """One key of a write, with the value that it stores, if any, and the revision that it expects."""

    key: bytes
    value: bytes | None
    expected: bytes | None


def fence_refusals(
    request: GroupRequest, topology: Topology, pending_records: Callable[[], PendingRecords], time_ms: int
) -> dict[int, ClientError]:
    """Return the error of each row that is refused. Only the rows of ``Puts`` can have different outcomes.

    Raises:
        CorruptionError: The record of a fenced key is corrupt.
    """
    fences, rows = topology.fences.get(request.space, []), range(result_count(request))
    if isinstance(request, RestorePuts):
        error = restore_write_error(request.restore_id, fences, topology.epoch)
        return {} if error is None else dict.fromkeys(rows, error)
    refused: dict[int, ClientError] = {}
    errors: dict[RestoreFence, ClientError] = {}
    for at, access in enumerate(_accesses(request) if fences else ()):
        key, partition = access.key[ENGINE_HEAD_BYTES:], partition_of_key(access.key)
        fence = next((each for each in fences if each.holds(key, partition)), None)
        if fence is not None and not _concerns_lock(access, pending_records, time_ms):
            refused[at] = errors.get(fence) or errors.setdefault(fence, fence.refusal())
            if not isinstance(request, Puts):
                return dict.fromkeys(rows, refused[at])
    return refused


def _accesses(request: GroupRequest) -> Iterator[_Access]:
    if isinstance(request, Puts):
        yield from map(_Access, request.keys, request.values, request.expected)
    elif isinstance(request, Txn):
        yield from map(_Access, request.keys, map(stored_value, request.actions), request.expected)
    elif isinstance(request, Updates):
        yield _Access(request.key, b"", None)


def _concerns_lock(access: _Access, pending_records: Callable[[], PendingRecords], time_ms: int) -> bool:
    """Return whether the key holds no data before or after the write, and the write can be that of a lock."""
    if access.value is not None and not is_lock(access.value):
        return False
    (record,) = pending_records().get_records([access.key])
    if values := read_record(record, time_ms)[1]:
        return is_lock(values[0])
    # A holder must learn that its lock has expired. Its write then fails, because it expects a revision.
    return access.value is not None or any((access.expected or b"")[:REVISION_BYTES])
