"""The results of a storage trial, and their JSON encoding for the parent process."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, get_args

from pydantic import TypeAdapter

from benchmarks.storage.store import StoreName

Phase = Literal["put", "get hit", "get miss", "multi_get 64", "scan", "put, worker idle", "put, worker busy"]
PHASES: tuple[Phase, ...] = get_args(Phase)


@dataclass(frozen=True, slots=True)
class Cell:
    """The key of a measurement: the store, the phase and the workload's parameters."""

    store: StoreName
    phase: Phase
    value_bytes: int
    synced: bool


@dataclass(frozen=True, slots=True)
class Figures:
    """Throughput in keys per second and, for puts, batch latencies. ``errors`` counts incorrect results."""

    keys_per_second: float
    p50_us: float = 0.0
    p99_us: float = 0.0
    worst_us: float = 0.0
    errors: int = 0

    @classmethod
    def of(cls, latencies_us: Sequence[float], keys: int, seconds: float) -> Figures:
        """Summarize the latencies of one or more batches that wrote ``keys`` keys in ``seconds``."""
        ordered = sorted(latencies_us)
        count = len(ordered)
        return cls(keys / seconds, ordered[count // 2], ordered[count * 99 // 100], ordered[-1])


@dataclass(frozen=True, slots=True)
class Amplification:
    """Write and space amplification per byte of keys and values, and the time to settle after the puts.

    ``written`` is the kernel's count of bytes passed to write calls before the full compaction. ``own_written`` is the
    store's own count of the same bytes. Either is None if it is not reported. ``stored`` is the disk usage after the
    full compaction.
    """

    written: float | None
    own_written: float | None
    stored: float
    settle_seconds: float


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The results of one trial of one store."""

    phases: dict[Phase, Figures] = field(default_factory=dict[Phase, Figures])
    amplification: Amplification | None = None


RESULT = TypeAdapter(TrialResult)
"""Reads and writes a :class:`TrialResult` as JSON."""
