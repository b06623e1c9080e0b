"""Decides whether a data directory is still the one that the cluster knows. See docs/internals/identity.md."""
