"""Human-readable inspection of a manifest, the file that records changes to the set of tables.

The inspection shows each change (edit) and the resulting state.
"""

from collections.abc import Iterator

from kvbus.core.keyspace import engine_key_text
from kvbus.ports.disk import ReadFile
from kvbus.ports.engine_tools import Cell, Inspection, Listing
from kvbus_storage.lsm.manifest_format import VERSION, AddedTable, VersionEdit
from kvbus_storage.tools.manifest_scan import EditRecord, ManifestScan
from kvbus_storage.tools.record_contents import range_text
from kvbus_storage.tools.reports import counted, in_order

_KEY_CHARACTERS = 40
_TABLE_COLUMNS = ("level", "run", "table", "entries", "removed", "bytes", "LSN", "keys")


def inspect_manifest(file: ReadFile, name: str, *, limit: int) -> Inspection:
    """Describe the contents of a manifest.

    Raises:
        VersionError: A newer version of kvbus wrote the manifest.
    """
    scan = ManifestScan(file.read(0, file.size), name)
    fields: dict[str, Cell] = {"manifest": scan.number, "edits": len(scan.edits), "ends": _ending(scan, file.size)}
    listings = [_changes("changes", scan.edits, limit)]
    if scan.strays:
        listings.append(_changes("changes after the damage", scan.strays, limit))
    state = scan.state
    if state is not None:
        fields |= {
            "tables that count": len(state.added),
            "the log counts from segment": state.base or 0,
            "in tables up to LSN": state.flushed_lsn or 0,
            "guards": len(state.guards or ()),
        }
        fields |= {f"group {group} is applied up to": index for group, index in sorted(state.applied.items())}
        listings += [_tables(state, limit), *([_deleted_ranges(state, limit)] if state.deleted_ranges else [])]
    return Inspection(
        kind="manifest",
        version=VERSION,
        size_bytes=file.size,
        fields=fields,
        listings=listings,
        damage=in_order(scan.damage),
    )


def _ending(scan: ManifestScan, size_bytes: int) -> str:
    if scan.end == size_bytes:
        return f"at byte {scan.end}, at the end of the file"
    if scan.notes:
        return f"at byte {scan.end}, in a torn edit of {size_bytes - scan.end} bytes, which recovery drops"
    return f"at byte {scan.end}, at a damaged record"


def _changes(of: str, edits: list[EditRecord], limit: int) -> Listing:
    listing = Listing(of=of, columns=("edit at", "change"), prose=("change",), limit=limit)
    for record in edits:
        for description in _describe_edit(record.edit):
            listing.add(record.offset, description)
    return listing


def _describe_edit(edit: VersionEdit) -> Iterator[str]:
    for added in edit.added:
        meta = added.meta
        entries = counted(meta.entries, "entry", "entries")
        yield f"{_position(added)}: {entries} in {meta.size_bytes:,} bytes, {_span(added)}"
    for number in edit.removed:
        yield f"table {number} is removed"
    for number, start, end in edit.deleted_ranges:
        yield f"table {number} hides {range_text(start, end)}"
    if edit.guards is not None:
        guards = ", ".join(engine_key_text(guard, _KEY_CHARACTERS) for guard in edit.guards)
        yield f"tables are split before {guards}" if guards else "there are no guards"
    if edit.base is not None:
        yield f"the log starts at segment {edit.base}; flushed up to LSN {edit.flushed_lsn}"
    for group, index in edit.applied.items():
        yield f"group {group} is applied up to {index}"


def _position(added: AddedTable) -> str:
    run = f", run {added.run}" if added.level == 0 else ""
    return f"table {added.meta.number} is in level {added.level}{run}"


def _span(added: AddedTable) -> str:
    first, last = added.meta.first_key, added.meta.last_key
    return f"{engine_key_text(first, _KEY_CHARACTERS)} to {engine_key_text(last, _KEY_CHARACTERS)}"


def _tables(state: VersionEdit, limit: int) -> Listing:
    listing = Listing(of="tables that count", columns=_TABLE_COLUMNS, keys=("keys",), limit=limit)
    for added in sorted(state.added, key=lambda each: (each.level, -each.run, each.meta.first_key)):
        meta = added.meta
        listing.add(
            added.level, added.run, meta.number, meta.entries, meta.tombstones, meta.size_bytes, meta.lsn, _span(added)
        )
    return listing


def _deleted_ranges(state: VersionEdit, limit: int) -> Listing:
    listing = Listing(of="hidden ranges", columns=("table", "keys"), prose=("keys",), limit=limit)
    for number, start, end in state.deleted_ranges:
        listing.add(number, range_text(start, end))
    return listing
