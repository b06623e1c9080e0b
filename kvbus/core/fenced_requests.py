"""Finds the operations of a request that the fence of a restore refuses. See :mod:`kvbus.core.topology.fences`."""

from collections import defaultdict

from kvbus.core.backup.selection import KeySelection
from kvbus.core.keyspace import Keyspace
from kvbus.core.operations import WRITES
from kvbus.core.placement.tags import key_partition
from kvbus.core.request import Call, RequestColumns, ScanRequest
from kvbus.core.topology import Topology
from kvbus.core.topology.fences import RestoreFence, restore_write_error
from kvbus.core.transaction import TransactionCall
from kvbus.errors import ClientError


def split_fenced(
    columns: RequestColumns, keyspace: Keyspace, topology: Topology
) -> list[tuple[RequestColumns, ClientError | None]]:
    """Split operations into parts, each with the error that refuses it, or with None if it may run."""
    fences, is_write = topology.fences.get(keyspace.space, []), columns.kind in WRITES
    if restore_id := columns.options.restore:
        return [(columns, restore_write_error(restore_id, fences, topology.epoch) if is_write else None)]
    if not (fences := [each for each in fences if is_write or each.refuses_reads]):
        return [(columns, None)]

    def fence_of(call: Call, first_key: bytes) -> RestoreFence | None:
        keys = call.transaction.keys if isinstance(call, TransactionCall) else [first_key]
        partition = key_partition(keyspace.name, keyspace.placement, first_key, topology.shift)
        return next((fence for fence in fences for key in keys if fence.holds(key, partition)), None)

    positions = defaultdict[RestoreFence | None, list[int]](list)
    for at, fence in enumerate(map(fence_of, columns.calls, columns.keys)):
        positions[fence].append(at)
    return [
        (columns if len(positions) == 1 else columns.select(chosen), fence and fence.refusal())
        for fence, chosen in positions.items()
    ]


def scan_refusal(scan: ScanRequest, keyspace: Keyspace, topology: Topology) -> ClientError | None:
    """Return the error for a scan that could miss a key which a restore has yet to write, or None."""
    for fence in () if scan.options.restore else topology.fences.get(keyspace.space, ()):
        if fence.refuses_reads and fence.selection.may_overlap(KeySelection(scan.prefix)):
            return fence.refusal()
    return None
