"""The storage benchmark with real stores: each store returns the written data, and the smoke test completes."""

import json
from pathlib import Path

import pytest

from benchmarks.harness.processes import CHECKOUT, environment, module
from benchmarks.storage.store import System
from benchmarks.storage.systems import SYSTEMS
from benchmarks.storage.trial import batches, run, stored_bytes
from benchmarks.storage.workload import Values, Workload, absent_keys, stored_keys
from tests.programs import run_program

WORKLOAD = Workload(value_bytes=100, keys=500, gets=200, synced=True, quiet_seconds=0.01)
READERS = [system for system in SYSTEMS.values() if system.reads and system.missing() is None]


@pytest.mark.parametrize("system", READERS, ids=lambda system: system.name)
def test_store_returns_the_written_data(system: System, tmp_path: Path) -> None:
    store = system.open(tmp_path, WORKLOAD)
    try:
        keys, values = stored_keys(WORKLOAD.keys), Values(WORKLOAD.value_bytes)
        for batch, records in batches(keys, values):
            store.put(batch, records)
        store.put(keys[:1], [b"newer"])
        for step in (store.settle, store.compact):
            step()
            assert store.get(keys[0]) == b"newer"
            assert [store.get(key) for key in keys[1:]] == values.batch(1, WORKLOAD.keys - 1)
            assert [store.get(key) for key in absent_keys(100)] == [None] * 100
            assert store.scan() == WORKLOAD.keys
    finally:
        store.close()
    assert stored_bytes(tmp_path) > WORKLOAD.user_bytes


@pytest.mark.parametrize(
    "system", [SYSTEMS["lsm"], SYSTEMS["append"], SYSTEMS["sqlite"]], ids=lambda system: system.name
)
def test_trial_has_no_errors_and_an_amplification_of_at_least_one(system: System, tmp_path: Path) -> None:
    found = run(system, WORKLOAD, tmp_path)
    assert found.amplification is not None
    assert found.amplification.written is None or found.amplification.written >= 1
    assert found.amplification.stored >= 1
    assert [phase for phase, figures in found.phases.items() if figures.errors] == []
    assert ("scan" in found.phases) == system.reads


@pytest.mark.long
def test_the_smoke_test_measures_what_is_installed_and_leaves_nothing(tmp_path: Path) -> None:
    done = run_program(
        *module("benchmarks.storage", "--quick", "-o", "json", "--dir", str(tmp_path)),
        cwd=CHECKOUT,
        env=environment(),
        timeout=100,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    installed = {name for name, system in SYSTEMS.items() if system.missing() is None}
    assert {cell["store"] for cell in found["figures"]} == installed
    assert set(found["skipped"]) == set(SYSTEMS) - installed
    assert [cell for cell in found["figures"] if any(each["errors"] for each in cell["rounds"])] == []
    assert found["bars"][0]["ratio"]["median"] > 0
    assert list(tmp_path.iterdir()) == []
