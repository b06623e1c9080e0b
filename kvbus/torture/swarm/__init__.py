"""Swarm testing: each seed selects a random cluster shape and a subset of admin commands, faults and workloads.

Each run omits most features, so that it exercises the remaining features much more intensively.
A *preset* fixes these choices instead. The presets are the themes in :data:`kvbus.torture.nemesis.THEMES`.
Source: Groce et al., Swarm Testing (2012).
"""
