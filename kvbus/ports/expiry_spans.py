"""The names that plug-ins import for the in-memory part of the time index."""

from kvbus.store.expiry_spans import ExpirySpans, read_chunk

__all__ = ["ExpirySpans", "read_chunk"]
