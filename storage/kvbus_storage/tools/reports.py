"""Helpers that build the per-file reports of a verification."""

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import NamedTuple

from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.disk import Folder, ReadFile
from kvbus.ports.engine_tools import Damage, FileReport
from kvbus_storage.format_error import VersionError


class Findings(NamedTuple):
    """The result of checking one file. See :class:`~kvbus.ports.engine_tools.FileReport`."""

    holds: str
    damage: Sequence[Damage] = ()
    notes: Sequence[str] = ()


def checked(folder: Folder, name: str, kind: str, check: Callable[[ReadFile], Findings]) -> FileReport:
    """Open a file, run ``check`` on it and return its report. An unreadable file is reported as damaged.

    Raises:
        ConfigError: The current user has no permission to read the file.
    """
    size_bytes = 0
    try:
        with closing(folder.open(name)) as file:
            size_bytes = file.size
            findings = check(file)
    except VersionError as error:
        findings = Findings("", [Damage(None, f"the file {error}: a newer kvbus wrote it; check it with that version")])
    except CorruptionError as error:
        findings = Findings("", [Damage(error.offset, error.message)])
    except MemoryError:
        findings = Findings("", [Damage(None, "the file is too large to be valid: it does not fit in memory")])
    except PermissionError as error:
        raise ConfigError(f"{name} may not be read; run this command as the node's user") from error
    except OSError as error:
        findings = Findings("", [Damage(None, f"the file cannot be read: {error.strerror or error}")])
    return FileReport(
        name=name,
        kind=kind,
        state="damaged" if findings.damage else "ok",
        size_bytes=size_bytes,
        holds=findings.holds,
        damage=findings.damage,
        notes=findings.notes,
    )


def missing(name: str, kind: str, reason: str) -> FileReport:
    damage = [Damage(None, f"the file is missing: {reason}")]
    return FileReport(name=name, kind=kind, state="damaged", size_bytes=0, holds="", damage=damage)


def leftover(folder: Folder, name: str, kind: str, reason: str) -> FileReport:
    return FileReport(name=name, kind=kind, state="leftover", size_bytes=size_of(folder, name), holds=reason)


def size_of(folder: Folder, name: str) -> int:
    """Return the size of a file, or 0 if it cannot be opened."""
    try:
        with closing(folder.open(name)) as file:
            return file.size
    except OSError:
        return 0


def in_order(damage: Sequence[Damage]) -> list[Damage]:
    """Sort the findings by file offset."""
    return sorted(damage, key=lambda each: each.offset or 0)


def counted(count: int, one: str, plural: str = "") -> str:
    """Format a count with the singular or plural form of its noun."""
    return f"{count:,} {one if count == 1 else plural or one + 's'}"
