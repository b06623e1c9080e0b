"""The ``.gitignore`` that keeps generated secrets out of a repository."""

from pathlib import Path

from kvbus.system.folders import write_durably
from kvbus.system.paths import exists

GITIGNORE = ".gitignore"


def ignore_secrets(folder: Path, *patterns: str) -> None:
    """Add each missing pattern to the ``.gitignore`` of ``folder``. Call this before writing the secrets."""
    path = folder / GITIGNORE
    lines = path.read_bytes().splitlines() if exists(path) else []
    if missing := [pattern for pattern in map(str.encode, patterns) if pattern not in lines]:
        write_durably(path, b"\n".join([*lines, b"# These files hold secrets.", *missing, b""]))
