"""Error handling for all commands: closed or full standard streams, and uncaught exceptions."""

from __future__ import annotations

import os
import sys
from codecs import lookup
from collections.abc import Generator
from contextlib import contextmanager
from io import BufferedReader, RawIOBase, TextIOWrapper
from traceback import extract_tb
from typing import TYPE_CHECKING, BinaryIO, TextIO, cast

from kvbus.cli.output import EXIT_ERROR, EXIT_INTERRUPTED, print_error, print_os_error, print_stderr
from kvbus.errors import ConfigError, KvbusError

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


class _ClosedInput(RawIOBase):
    """A replacement for closed standard input. Reading raises an error instead of returning end of file."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        raise ConfigError("standard input is closed; pipe data to the command, or pass a value or file as an argument")


def open_closed_streams() -> None:
    """Open the null device in place of each closed standard stream, so that no file or socket reuses its descriptor.

    Also make standard output escape the characters that its encoding cannot represent.
    """
    for number, stream in enumerate((sys.stdin, sys.stdout, sys.stderr)):
        if stream is None:
            opened = os.open(os.devnull, os.O_RDWR)
            if opened != number:
                os.dup2(opened, number)
                os.close(opened)
    if sys.stdin is None:
        sys.stdin = TextIOWrapper(BufferedReader(_ClosedInput()))
    if sys.stdout is None:
        sys.stdout = os.fdopen(1, "w", encoding="utf-8", closefd=False)
    elif isinstance(getattr(sys.stdout, "buffer", None), RawIOBase):
        # With PYTHONUNBUFFERED, a write that a full disk cuts short would raise no error.
        sys.stdout = os.fdopen(1, "w", 1, sys.stdout.encoding, sys.stdout.errors, closefd=False)
    if sys.stderr is None:
        sys.stderr = os.fdopen(2, "w", encoding="utf-8", closefd=False)
    output = cast("TextIO | TextIOWrapper[BinaryIO]", sys.stdout)
    if isinstance(output, TextIOWrapper) and lookup(output.encoding).name != "utf-8":
        # Windows would write pipes and files in a legacy code page, which is not valid for JSON.
        output.reconfigure(encoding="utf-8" if sys.platform == "win32" else None, errors="backslashreplace")


@contextmanager
def one_line_for_each_error() -> Generator[None]:
    """Report an uncaught exception in one line and exit. ``python -X dev`` shows the traceback instead."""
    try:
        try:
            yield
        finally:
            sys.stdout.flush()
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
    except KvbusError as error:
        print_error(error)
    except OSError as error:
        print_os_error(error)
    except Exception as error:
        if sys.flags.dev_mode:
            raise
        frame = extract_tb(error.__traceback__)[-1]
        message = " ".join(f"{type(error).__name__}: {error}".split())
        print_stderr(f"kvbus: this is a bug, please report it: {message} ({frame.filename}:{frame.lineno})")
    else:
        return
    sys.exit(EXIT_ERROR)
