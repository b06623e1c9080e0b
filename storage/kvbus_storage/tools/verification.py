"""Read-only verification of a data directory, using the same rules as recovery.

Recovery stops at the first corruption, whereas verification checks every file.

Source: FORMATS.md, "Recovery" and "Manifest".
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise

from kvbus.core.keyspace import engine_key_text
from kvbus.ports.disk import Folder, ReadFile
from kvbus.ports.engine_tools import Damage, FileReport
from kvbus_storage.format_error import FormatError
from kvbus_storage.log.format import BASE_BYTES, BASE_NAME, decode_base, segment_number
from kvbus_storage.lsm.manifest_format import AddedTable, VersionEdit, manifest_name, manifest_number, markers
from kvbus_storage.table.format import table_name, table_number
from kvbus_storage.tools.log_verification import LogVerifier
from kvbus_storage.tools.manifest_scan import ManifestScan
from kvbus_storage.tools.reports import Findings, checked, counted, in_order, leftover, missing, size_of
from kvbus_storage.tools.table_scan import TableScan

_MANIFEST, _TABLE, _BASE = "manifest", "table", "log base"
_KEY_CHARACTERS = 40


def verify(folder: Folder) -> Iterator[FileReport]:
    """Verify everything in ``folder`` and yield one report per file."""
    return _Verifier(folder).reports()


class _Verifier:
    """One pass over a directory. ``_state`` is the result of all edits in the current manifest, if there is one."""

    def __init__(self, folder: Folder) -> None:
        self._folder = folder
        self._names = folder.list()
        self._manifests = sorted(self._numbers(manifest_number), reverse=True)
        self._scan: ManifestScan | None = None
        self._state: VersionEdit | None = None
        self._base: int | None = None

    def reports(self) -> Iterator[FileReport]:
        yield from self._manifest_reports()
        yield from self._table_reports()
        yield from self._base_reports()
        needed_lsn = max((each.meta.lsn for each in self._state.added), default=0) if self._state else 0
        yield from LogVerifier(self._folder, self._names, self._base, needed_lsn).reports()
        for name in self._names:
            if name.endswith(".tmp"):
                yield leftover(self._folder, name, "temporary", "from an interrupted write; will be overwritten")
            elif markers([name]):
                yield FileReport(name=name, kind="sync marker", state="ok", size_bytes=0, holds="")
            elif not _is_engine_file(name):
                size_bytes = size_of(self._folder, name)
                yield FileReport(name=name, kind="other", state="other", size_bytes=size_bytes, holds="")

    def _numbers(self, number_of: Callable[[str], int | None]) -> list[int]:
        return sorted(number for name in self._names if (number := number_of(name)) is not None)

    def _manifest_reports(self) -> Iterator[FileReport]:
        """Report on all manifests, newest first. The newest intact manifest is the current one."""
        corrupt: list[FileReport] = []
        current: str | None = None
        for name in map(manifest_name, self._manifests):
            if current is not None:
                yield leftover(self._folder, name, _MANIFEST, f"{current} is current")
                continue
            report = checked(self._folder, name, _MANIFEST, partial(self._check_manifest, name))
            if self._scan is None:
                # The manifest is unreadable or from a newer version, so it is unknown whether it is current.
                yield report
                continue
            if not self._scan.is_intact:
                corrupt.append(report)
                continue
            current, self._state = name, self._scan.state
            # The engine deletes a manifest only after a newer one is durable. This intact manifest still exists, so any
            # newer, corrupt manifest was never completed and is not reported as damage.
            for each in corrupt:
                yield leftover(self._folder, each.name, _MANIFEST, f"it was being written; {name} is current")
            yield report
        if current is None:
            if self._is_first_start(corrupt):
                name = corrupt.pop().name
                self._manifests = []
                yield leftover(self._folder, name, _MANIFEST, "from an interrupted first start; no live tables")
            yield from corrupt
        if not self._manifests and self._numbers(table_number):
            yield missing("manifest", _MANIFEST, "there are tables, but no record of which are live")
        self._base = None if self._state is None else self._state.base

    def _is_first_start(self, corrupt: Sequence[FileReport]) -> bool:
        """Return whether the directory looks like an interrupted first start.

        That is the case if it has no tables, and its only manifest has the number 1 and contains no complete edit.
        """
        first = manifest_name(1)
        if [report.name for report in corrupt] != [first] or self._numbers(table_number):
            return False
        return self._scan is not None and not self._scan.edits

    def _check_manifest(self, name: str, file: ReadFile) -> Findings:
        self._scan = None
        scan = self._scan = ManifestScan(file.read(0, file.size), name, self._names)
        holds = counted(len(scan.edits), "edit")
        if scan.state is None:
            return Findings(holds, scan.damage, scan.notes)
        holds += f": {counted(len(scan.state.added), 'table')}, log from segment {scan.state.base}"
        return Findings(holds, [*scan.damage, *_overlaps(scan.state.added)], scan.notes)

    def _table_reports(self) -> Iterator[FileReport]:
        listed = {} if self._state is None else {added.meta.number: added for added in self._state.added}
        on_disk = self._numbers(table_number)
        for number in sorted({*listed, *on_disk}):
            name, added = table_name(number), listed.get(number)
            if number not in on_disk:
                yield missing(name, _TABLE, "the manifest names it")
            elif added is None and self._state is not None:
                yield leftover(self._folder, name, _TABLE, "no manifest names it")
            else:
                yield checked(self._folder, name, _TABLE, partial(_check_table, name, added))

    def _base_reports(self) -> Iterator[FileReport]:
        """Report on the file ``log-base``. Without a manifest, this file names the oldest log segment still needed."""
        if BASE_NAME not in self._names:
            if not self._manifests and not self._numbers(table_number):
                self._base = 1
        elif self._manifests:
            size_bytes = size_of(self._folder, BASE_NAME)
            yield FileReport(
                name=BASE_NAME, kind=_BASE, state="ok", size_bytes=size_bytes, holds="superseded by the manifest"
            )
        else:
            yield checked(self._folder, BASE_NAME, _BASE, self._check_base)

    def _check_base(self, file: ReadFile) -> Findings:
        try:
            self._base = decode_base(file.read(0, BASE_BYTES))
        except FormatError as error:
            return Findings("", [Damage(0, f"the log base {error}")])
        return Findings(f"log from segment {self._base}")


def _check_table(name: str, added: AddedTable | None, file: ReadFile) -> Findings:
    scan = TableScan(file, name, None if added is None else added.meta)
    blocks = sum(1 for _ in scan.blocks())
    details = [] if added is None else [f"level {added.level}"]
    if scan.footer is not None:
        details.append(f"{counted(scan.footer.entries, 'entry', 'entries')} in {counted(blocks, 'block')}")
    return Findings(", ".join(details), in_order(scan.damage))


def _overlaps(added: list[AddedTable]) -> list[Damage]:
    """Return a finding for each pair of adjacent tables whose key ranges overlap within one sorted run."""
    runs: dict[tuple[int, int], list[AddedTable]] = {}
    for each in added:
        runs.setdefault((each.level, each.run), []).append(each)
    overlaps: list[Damage] = []
    for (level, _), tables in runs.items():
        tables.sort(key=lambda each: each.meta.first_key)
        for one, other in pairwise(tables):
            if other.meta.first_key <= one.meta.last_key:
                key = engine_key_text(other.meta.first_key, _KEY_CHARACTERS)
                problem = f"tables {one.meta.number} and {other.meta.number} of level {level} overlap at {key}"
                overlaps.append(Damage(None, problem))
    return overlaps


def _is_engine_file(name: str) -> bool:
    return name == BASE_NAME or any(
        number_of(name) is not None for number_of in (manifest_number, table_number, segment_number)
    )
