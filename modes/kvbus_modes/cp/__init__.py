"""The CP mode: linearizable keyspaces that are replicated with Raft.

A contiguous range of partitions shares one Raft group. Requests are rejected unless a majority of the group is
reachable. The plug-in registry loads ``MODE``.
"""

from kvbus_modes.cp.plugin import CpPlugin

MODE = CpPlugin()
