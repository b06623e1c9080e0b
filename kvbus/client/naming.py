"""The name that a client reports in its ``hello``, and that ``kvbus slowlog`` and ``kvbus hotkeys`` show."""

from __future__ import annotations

import os
from itertools import count

CLIENT_NAME = "kvbus-python"
_numbers = count(1)


def new_client_name() -> str:
    """Return a name that identifies the process, and the client within it."""
    return f"{CLIENT_NAME}/{os.getpid()}.{next(_numbers)}"
