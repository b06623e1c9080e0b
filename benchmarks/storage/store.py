"""The interface that a store implements for the storage benchmark."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from math import ceil
from pathlib import Path
from time import monotonic, sleep
from typing import Literal, Protocol

from benchmarks.storage.workload import Workload

StoreName = Literal["lsm", "append", "leveldb", "rocksdb", "lmdb", "sqlite"]
_POLL_SECONDS = 0.02
_SETTLE_SECONDS = 300.0


class Store(Protocol):
    """A store that is open for one trial, in its own directory."""

    def put(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Write one batch. If the workload is synced, the batch is durable when this method returns."""
        ...

    def get(self, key: bytes) -> bytes | None:
        """Return the latest value of ``key``, or None."""
        ...

    def scan(self) -> int:
        """Iterate over all keys and values in order, and return the number of keys."""
        ...

    def settle(self) -> None:
        """Wait until all due flushes and compactions have finished."""
        ...

    def compact(self) -> None:
        """Compact all data to its smallest size, if the store supports this."""
        ...

    def other_processes(self) -> list[int]:
        """Return the ids of processes that write for the store."""
        ...

    def own_written_bytes(self) -> int | None:
        """Return the store's own count of logged, flushed and compacted bytes, or None if it has no such count."""
        ...

    def close(self) -> None:
        """Release files and processes."""
        ...


@dataclass(frozen=True, kw_only=True, slots=True)
class System:
    """A type of store to benchmark.

    ``module`` is the Python module that must be installed. ``settings`` describes the settings that are important or
    differ from the defaults. ``reads`` is false if the store supports only puts.
    """

    name: StoreName
    label: str
    module: str
    settings: str
    open: Callable[[Path, Workload], Store]
    reads: bool = True

    def missing(self) -> str | None:
        """Return a message that names the missing module and how to install it, or None if it is installed."""
        if find_spec(self.module) is None:
            return f"{self.module} is not installed: make bench-storage installs it"
        return None


def wait_until_quiet(
    is_busy: Callable[[], bool],
    quiet_seconds: float,
    *,
    pause: Callable[[float], object] = sleep,
    extra_seconds: float = 0.0,
) -> None:
    """Poll ``is_busy`` until it has been false for ``quiet_seconds``. ``extra_seconds`` extends the time limit.

    Raises:
        TimeoutError: The store did not become idle in time.
    """
    deadline = monotonic() + _SETTLE_SECONDS + extra_seconds
    # Count polls rather than seconds, because on a loaded machine a single sleep may last for the whole quiet period.
    polls = ceil(quiet_seconds / _POLL_SECONDS)
    remaining_polls = polls
    while remaining_polls:
        pause(_POLL_SECONDS)
        remaining_polls -= 1
        if is_busy():
            remaining_polls = polls
            if monotonic() > deadline:
                raise TimeoutError(f"background work did not finish within {_SETTLE_SECONDS + extra_seconds:.0f} s")
