"""Shell quoting, so that commands suggested in messages can be run exactly as printed."""

import sys
from contextlib import suppress
from pathlib import Path
from shlex import quote


def shell_word(word: object) -> str:
    """Quote a shell argument. Unprintable characters are escaped, as in $'\\x1b', so that they are safe to print."""
    text = str(word)
    if text.isprintable():
        return quote(text)
    data = text.encode(errors="surrogateescape")
    escaped = (chr(byte) if 32 <= byte < 127 and byte not in b"'\\" else f"\\x{byte:02x}" for byte in data)
    return f"$'{''.join(escaped)}'"


def own_command() -> str:
    """Return the command that runs kvbus in the user's shell. It is a path if kvbus is not on the PATH."""
    # Every client imports this module, and shutil loads the compression libraries.
    from shutil import which

    if which("kvbus"):
        return "kvbus"
    command = Path(sys.executable).with_name("kvbus")
    # The command may lie outside the current directory, which may also have been deleted.
    with suppress(ValueError, FileNotFoundError):
        command = command.relative_to(Path.cwd())
    return shell_word(command)
