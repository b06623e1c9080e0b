"""The performance targets of the LSM engine. Each is a ratio of two measurements from the same round."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from benchmarks.harness.report import TargetRow, evaluate
from benchmarks.harness.targets import Bounds
from benchmarks.storage.figures import Cell, Figures, Phase
from benchmarks.storage.store import StoreName

Results = Mapping[Cell, Sequence[Figures]]
"""The measurements of each cell, one per round, in round order."""


@dataclass(frozen=True, kw_only=True, slots=True)
class StorageTarget(Bounds):
    """A performance target for ``figure`` in the cell ``ours``, divided by ``figure`` in ``theirs``."""

    ours: Cell
    theirs: Cell
    figure: Literal["keys_per_second", "p99_us"] = "keys_per_second"


def _target(name: str, cells: tuple[StoreName, Phase, int, bool], floor: float, goal: float) -> StorageTarget:
    theirs = Cell(*cells)
    ours = Cell("lsm", theirs.phase, theirs.value_bytes, theirs.synced)
    return StorageTarget(name=name, ours=ours, theirs=theirs, floor=floor, goal=goal)


TARGETS = (
    _target("put / raw append, 100 B, synced", ("append", "put", 100, True), 0.6, 0.9),
    _target("put / LevelDB put, 100 B, synced", ("leveldb", "put", 100, True), 1, 1.5),
    _target("get / LevelDB get, 100 B", ("leveldb", "get hit", 100, True), 0.55, 1),
    _target("put / LevelDB put, 1 KB, not synced", ("leveldb", "put", 1000, False), 0.7, 1),
    StorageTarget(
        name="put p99, worker busy / idle (less is better)",
        ours=Cell("lsm", "put, worker busy", 100, True),
        theirs=Cell("lsm", "put, worker idle", 100, True),
        floor=2,
        goal=1.3,
        figure="p99_us",
    ),
)


def target_row(target: StorageTarget, results: Results) -> TargetRow:
    """Evaluate one performance target. Rounds in which only one side was measured are ignored."""
    ours, theirs = results.get(target.ours, ()), results.get(target.theirs, ())
    pairs = zip(ours, theirs, strict=False)
    ratios = [
        getattr(numerator, target.figure) / getattr(denominator, target.figure) for numerator, denominator in pairs
    ]
    return evaluate(target, ratios, errors=any(figures.errors for figures in (*ours, *theirs)))
