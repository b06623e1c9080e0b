"""Deterministic simulation: unmodified nodes run on one thread in virtual time, and a seed reproduces each run."""
