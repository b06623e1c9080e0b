"""Words for the shell: commands that messages propose must work as they are printed."""

from __future__ import annotations

import sys
from pathlib import Path
from shlex import quote
from shutil import which


def shell_word(word: object) -> str:
    """Quote an argument for a shell; what cannot be seen is written out, as in $'\\x1b', and so survives a terminal."""
    text = str(word)
    if text.isprintable():
        return quote(text)
    data = text.encode(errors="surrogateescape")
    escaped = (chr(byte) if 32 <= byte < 127 and byte not in b"'\\" else f"\\x{byte:02x}" for byte in data)
    return f"$'{''.join(escaped)}'"


def own_command() -> str:
    """Return the word that calls kvbus in the user's shell: a path where the PATH does not lead to it."""
    if which("kvbus"):
        return "kvbus"
    command = Path(sys.executable).with_name("kvbus")
    return shell_word(command.relative_to(Path.cwd()) if command.is_relative_to(Path.cwd()) else command)
