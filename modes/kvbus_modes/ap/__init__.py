"""The AP mode: Dynamo-style replication with strict or best-effort quorums, dotted version vectors and siblings.

The plug-in registry loads ``MODE``.
"""

from kvbus_modes.ap.plugin import ApPlugin

MODE = ApPlugin()
