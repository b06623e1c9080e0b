"""The names that plug-ins import for the time index."""

from kvbus.store.time_index import TimeIndex

__all__ = ["TimeIndex"]
