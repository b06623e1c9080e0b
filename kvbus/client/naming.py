"""The names that a client gives its own keys and itself. ``kvbus slowlog`` and ``kvbus hotkeys`` show the latter."""

import os
from itertools import count

CLIENT_NAME = "kvbus-python"
_numbers = count(1)
RESULT_PREFIX = b"\0kvbus-result/"
"""``transact`` stores its results under this prefix, in the application's keyspace."""


def new_client_name() -> str:
    """Return a name that identifies the process, and the client within it."""
    return f"{CLIENT_NAME}/{os.getpid()}.{next(_numbers)}"
