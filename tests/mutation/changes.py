"""The lines of a file that have changed since a commit."""

import subprocess
from difflib import SequenceMatcher
from pathlib import Path


def is_commit(name: str) -> bool:
    command = ["git", "rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def changed_lines(file: str, commit: str) -> set[int]:
    """Return the numbers of the new and edited lines, including uncommitted ones. All lines of a new file are new."""
    old = subprocess.run(["git", "show", f"{commit}:{file}"], capture_output=True, check=False).stdout
    edits = SequenceMatcher(None, old.splitlines(), Path(file).read_bytes().splitlines(), autojunk=False).get_opcodes()
    return {index + 1 for kind, _, _, start, end in edits if kind != "equal" for index in range(start, end)}
