"""The names that plug-ins import for sorted loads."""

from kvbus.ports.loading_engine import Batch, Loaded, LoadingEngine, Summarize
from kvbus.store.sorted_load import Loader, SortedLoad, pack_page, unpack_page

__all__ = ["Batch", "Loaded", "Loader", "LoadingEngine", "SortedLoad", "Summarize", "pack_page", "unpack_page"]
