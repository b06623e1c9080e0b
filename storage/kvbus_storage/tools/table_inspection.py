"""Human-readable inspection of a table."""

from math import inf

from kvbus.core.keyspace import engine_key_text
from kvbus.ports.disk import ReadFile
from kvbus.ports.engine_tools import Cell, Inspection, Listing
from kvbus_storage.table.format import VERSION
from kvbus_storage.tombstone import TOMBSTONE
from kvbus_storage.tools.reports import in_order
from kvbus_storage.tools.table_scan import Block, TableScan

_COLUMNS = ("offset", "stored", "as", "bytes", "entries", "removed", "up to")


def inspect_table(file: ReadFile, name: str, *, limit: int, keys: bool) -> Inspection:
    """Describe the contents of a table.

    Raises:
        VersionError: A newer version of kvbus wrote the table.
    """
    scan = TableScan(file, name)
    blocks = Listing(of="blocks", columns=_COLUMNS, keys=("up to",), limit=limit)
    entries = Listing(of="keys", columns=("block", "bytes", "key"), keys=("key",), limit=limit)
    for block in scan.blocks():
        blocks.add(*_row(scan, block))
        if keys:
            for key, record in zip(block.keys, block.records, strict=True):
                size = "removed" if record is TOMBSTONE else len(record)
                entries.add(block.number, size, engine_key_text(key))
    return Inspection(
        kind="table",
        version=VERSION,
        size_bytes=file.size,
        fields=_fields(scan),
        listings=[blocks, entries] if keys else [blocks],
        damage=in_order(scan.damage),
    )


def _row(scan: TableScan, block: Block) -> tuple[Cell, ...]:
    assert scan.index is not None
    counts: tuple[Cell, ...] = (block.block_bytes, len(block.keys), block.tombstones)
    if not block.keys:
        counts = ("", "", "")
    limit = engine_key_text(scan.index.separators[block.number])
    return (block.offset, block.stored_bytes, block.compression, *counts, limit)


def _fields(scan: TableScan) -> dict[str, Cell]:
    fields: dict[str, Cell] = {}
    footer, index = scan.footer, scan.index
    if footer is not None:
        fields |= {
            "table": footer.number,
            "entries": footer.entries,
            "removed keys": footer.tombstones,
            "newest LSN": footer.lsn,
            "filter at byte": footer.filter_offset,
            "index at byte": footer.index_offset,
            "index ends at byte": footer.index_end,
        }
        if scan.bloom is not None:
            bits_per_key = scan.filter_bits / footer.entries if footer.entries else 0.0
            fields["filter"] = f"{scan.filter_bits:,} bits, {bits_per_key:.1f} per key, {scan.probes} probes"
            fields["false positives"] = f"{scan.false_positive_rate:.2%} of absent keys, in theory"
    if scan.sections is not None:
        fields["partitions in time index"] = len(scan.sections)
        fields["partitions with expiries"] = sum(each.earliest_death_ms < inf for each in scan.sections.values())
    if index is not None:
        fields["first key"] = engine_key_text(index.first_key)
        fields["last key"] = engine_key_text(index.last_key)
    return fields
