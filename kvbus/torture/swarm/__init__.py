"""Swarm testing: each seed selects a random cluster shape and a subset of admin commands, faults and workloads.

A run that omits most features drives the remaining ones much harder than a run that uses all of them.
Source: Groce et al., Swarm Testing (2012).
"""
