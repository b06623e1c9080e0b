"""Checks of paths that tell "missing" from "may not be read".

The methods of ``pathlib`` with these names return False or nothing for every error of the operating system. A backup
location without permissions, or on a stale mount, would then look empty. These functions raise ``OSError`` instead.
"""

from fnmatch import fnmatch
from pathlib import Path
from stat import S_ISDIR, S_ISREG


def exists(path: Path) -> bool:
    """Return whether the path exists. A symbolic link stands for its target."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    return S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    return S_ISREG(_mode(path) or 0)


def glob(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted paths below ``folder`` that match a pattern such as ``*/kvbus*.toml``."""
    paths = [folder]
    for part in pattern.split("/"):
        paths = [path for parent in paths if is_dir(parent) for path in parent.iterdir() if fnmatch(path.name, part)]
    return sorted(paths)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except FileNotFoundError, NotADirectoryError, ValueError:
        # No file has a name with a null character, for which Python raises ValueError.
        return None
