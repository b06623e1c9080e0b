"""The AP mode: Dynamo-style replication with strict or best-effort quorums, dotted version vectors and siblings.

The plug-in registry loads ``MODE``. It is created on first use, so that importing one module does not import all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvbus_modes.ap.plugin import ApPlugin

MODE: ApPlugin


def __getattr__(name: str) -> ApPlugin:
    if name != "MODE":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from kvbus_modes.ap.plugin import ApPlugin

    plugin = globals()[name] = ApPlugin()
    return plugin
