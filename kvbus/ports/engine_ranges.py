"""The names that plug-ins import for reading an engine's key ranges."""

from kvbus.store.engine_ranges import SLICE_BYTES, iterate, read_slice, take_slice, unzip

__all__ = ["SLICE_BYTES", "iterate", "read_slice", "take_slice", "unzip"]
