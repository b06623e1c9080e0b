"""The EngineTools interface: read-only inspection of an engine's files while no node has them open."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol

from kvbus.ports.disk import Folder, ReadFile

Cell = str | int


@dataclass(frozen=True, slots=True)
class Damage:
    """A corruption found in a file.

    Attributes:
        offset: The byte offset, or None if the problem concerns the whole file.
        what: A description of the problem.
    """

    offset: int | None
    what: str


@dataclass(slots=True, kw_only=True)
class Listing:
    """A table of items of one kind from a file.

    Attributes:
        of: The name of the items, in the plural.
        columns: The column names.
        limit: The maximum number of rows to keep.
        keys: The columns whose cells may be truncated for display.
        prose: The columns whose cells may be wrapped for display.
        rows: The first ``limit`` rows.
        total: The number of rows added, including those that were not kept.
    """

    of: str
    columns: tuple[str, ...]
    limit: int
    keys: tuple[str, ...] = ()
    prose: tuple[str, ...] = ()
    rows: list[tuple[Cell, ...]] = field(default_factory=list[tuple[Cell, ...]])
    total: int = 0

    def add(self, *row: Cell) -> None:
        """Add a row.

        Args:
            *row: The cells, in column order.
        """
        self.total += 1
        if self.total <= self.limit:
            self.rows.append(row)


@dataclass(frozen=True, slots=True, kw_only=True)
class Inspection:
    """The contents of one file: named ``fields``, ``listings`` of its items, and any corruption in ``damage``."""

    kind: str
    version: int
    size_bytes: int
    fields: Mapping[str, Cell]
    listings: Sequence[Listing]
    damage: Sequence[Damage]


State = Literal["ok", "damaged", "leftover", "other"]


@dataclass(frozen=True, slots=True, kw_only=True)
class FileReport:
    """The result of verifying one file.

    Attributes:
        name: The file name.
        kind: The type of file.
        state: ``ok``, ``damaged``, ``leftover`` or ``other``. A ``leftover`` file is obsolete, and the engine removes
            it at its next start. An ``other`` file does not belong to the engine and was not read.
        size_bytes: The size of the file.
        holds: A human-readable summary of the contents.
        damage: The corruption that was found.
        notes: Problems that the engine would log and recover from at start-up.
        last_lsn: For the intact file in which the log ends, the LSN that the engine would recover.
    """

    name: str
    kind: str
    state: State
    size_bytes: int
    holds: str
    damage: Sequence[Damage] = ()
    notes: Sequence[str] = ()
    last_lsn: int | None = None


class EngineTools(Protocol):
    """The object that an engine's package exports as ``TOOLS``."""

    def inspect(self, file: ReadFile, name: str, *, limit: int, keys: bool) -> Inspection:
        """Describe the contents of one file.

        Args:
            file: The open file.
            name: The file name.
            limit: The maximum number of rows in each listing.
            keys: Whether to list every key as a row.

        Returns:
            The file's fields, listings and corruption.

        Raises:
            ConfigError: The file does not belong to this engine, or a newer version wrote it.
        """
        ...

    def verify(self, folder: Folder) -> Iterator[FileReport]:
        """Read and verify all of the engine's files, one at a time.

        Args:
            folder: The data directory.

        Returns:
            An iterator with a report for each file.

        Raises:
            ConfigError: A newer version wrote the data.
        """
        ...
