"""Copies of a RocksDB directory in the state that a killed process would leave behind."""

import shutil
from contextlib import suppress
from pathlib import Path


def copy_at_rest(folder: Path, image: Path) -> None:
    """Copy ``folder``, and retry if it changes meanwhile, because RocksDB's threads can modify files at any time."""
    while True:
        before = _files(folder)
        with suppress(shutil.Error):
            shutil.copytree(folder, image)
            if _files(folder) == before:
                return
        shutil.rmtree(image, ignore_errors=True)


def _files(folder: Path) -> dict[str, tuple[int, int]]:
    """Return the size and the modification time of each file."""
    found: dict[str, tuple[int, int]] = {}
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            state = path.stat()
            found[str(path)] = state.st_size, state.st_mtime_ns
    return found
