"""The call stack of another thread. This module wraps a documented function that type checkers treat as private."""

import sys
from traceback import walk_stack


def modules_on_stack(thread: int) -> list[str]:
    """Return the module name of each call in progress in the running thread with this identifier."""
    innermost = sys._current_frames()[thread]  # pyright: ignore[reportPrivateUsage]
    return [frame.f_globals.get("__name__", "") for frame, _ in walk_stack(innermost)]
