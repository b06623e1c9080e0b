"""Translation of RocksDB errors into kvbus exceptions.

The binding uses one exception class for all errors, so they are classified by their text.
"""

from collections.abc import Generator
from contextlib import contextmanager
from errno import EIO, ENOSPC
from re import compile as compile_pattern

from kvbus.errors import CorruptionError

_FULL = "IO error: No space left on device"
_CORRUPTION = "Corruption: "
_LOCATION = compile_pattern(r"(?P<text>.*?) in (?P<path>\S+)(?: offset (?P<offset>\d+))?")


def translate_error(error: Exception, folder: str) -> Exception:
    """Classify an error of the database in ``folder`` as a full disk, corruption or an I/O error.

    RocksDB resumes writes automatically only after ENOSPC. Every other disk error is fatal, even an exceeded quota.
    """
    text = str(error).strip()
    if text.startswith(_FULL):
        return OSError(ENOSPC, text)
    if text.startswith(_CORRUPTION):
        text = text.removeprefix(_CORRUPTION)
        location = _LOCATION.match(text)
        if location is None:
            return CorruptionError(text, folder, 0)
        return CorruptionError(location["text"].strip(), location["path"], int(location["offset"] or 0))
    return OSError(EIO, text)


@contextmanager
def translating(folder: str) -> Generator[None]:
    """Convert the binding's exceptions with :func:`translate_error`."""
    try:
        yield
    except Exception as error:
        raise translate_error(error, folder) from error


@contextmanager
def translating_writes(folder: str) -> Generator[None]:
    """Convert exceptions like :func:`translating`, but raise ``OSError`` for corruption.

    Corruption is fatal during a write, because RocksDB rejects all further writes.
    """
    try:
        with translating(folder):
            yield
    except CorruptionError as error:
        raise OSError(EIO, f"RocksDB has stopped accepting writes because of corruption: {error}") from error
