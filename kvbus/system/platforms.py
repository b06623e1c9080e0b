"""The refusal of the features that Windows cannot run."""

import sys

from kvbus.errors import ConfigError


def require_posix(feature: str, alternative: str = "") -> None:
    """Refuse ``feature`` on Windows with a ``ConfigError``. ``alternative`` is advice that works there."""
    if sys.platform == "win32":
        raise ConfigError(
            f"{feature} needs Linux or macOS; on Windows, use WSL 2{alternative and f', or {alternative}'}"
        )
