"""Swarm testing: each seed draws a random subset of cluster shapes, admin commands, faults and workloads.

A run that omits most features drives the remaining ones much harder than a run that uses all of them.
Source: Groce et al., Swarm Testing (2012).
"""
