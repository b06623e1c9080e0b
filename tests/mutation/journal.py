"""The results so far, in a file, so that an interrupted or repeated run does only the remaining work."""

import json
from pathlib import Path
from typing import Any


class Journal:
    """A mapping from strings to JSON values that appends each new entry to a file."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._path = path
        text = path.read_text(encoding="utf-8")
        complete, newline, torn = text.rpartition("\n")
        if torn:
            path.write_text(complete + newline, encoding="utf-8")
        self._entries = dict(json.loads(line) for line in complete.splitlines())

    def get(self, key: str) -> Any:
        return self._entries.get(key)

    def record(self, key: str, value: Any) -> None:
        self._entries[key] = value
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps([key, value]) + "\n")
