"""Versioning as pure functions: dots, causal contexts, records and merging."""
