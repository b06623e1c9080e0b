"""The names that plug-ins import for removing key ranges."""

from kvbus.store.range_removal import MANY_KEYS, SLICE_KEYS, RangeRemoval, has_slow_range_deletions, prepare_range_drop

__all__ = ["MANY_KEYS", "SLICE_KEYS", "RangeRemoval", "has_slow_range_deletions", "prepare_range_drop"]
