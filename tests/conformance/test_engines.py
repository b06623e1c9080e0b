"""The engine conformance suite, run for every engine and disk implementation."""

from contextlib import suppress
from pathlib import Path
from typing import cast

import pytest

from tests.live.polling import wait_for

pytest.importorskip("rocksdict")

from kvbus.errors import ShuttingDown
from kvbus.ports.disk import Disk
from kvbus.ports.engine import Engine
from kvbus.runtime.disk.os_disk import OsDisk, OsFolder
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import open_engine, open_lsm
from kvbus_storage.rocks.opening import open_rocks
from tests.conformance.engine_suite import EngineSuite
from tests.conformance.small_engine import SMALL
from tests.rocks_images import copy_at_rest
from tests.workers import HandWorker

PATIENCE_S = 30.0


class ExactStats(EngineSuite):
    """Additional tests for engines that track their memory use exactly."""

    def test_stats_count_keys_and_bytes(self) -> None:
        engine = self.open()
        engine.apply([b"aa", b"b"], [b"123", b"4"])
        engine.apply([b"aa", b"aa", b"c"], [b"1", b"12", b""])
        engine.commit()
        stats = engine.stats()
        assert (stats["keys"], stats["memtable_bytes"]) == (3, len(b"aa12b4c"))
        engine.close()


class TestMemoryEngineOnMemoryDisk(ExactStats):
    @pytest.fixture(autouse=True)
    def disk(self) -> None:
        self._disk = MemoryDisk()

    def open(self) -> Engine:
        return open_engine(self._disk, SMALL, clock=self.clock)

    def abandon(self, engine: Engine) -> None:
        self._disk = self._disk.kill()


class TestMemoryEngineOnOsDisk(ExactStats):
    @pytest.fixture(autouse=True)
    def folder(self, tmp_path: Path) -> None:
        self._disk = OsDisk(tmp_path / "data")

    def open(self) -> Engine:
        return open_engine(self._disk, SMALL, clock=self.clock)

    def abandon(self, engine: Engine) -> None:
        """Leave the files unchanged, including the preallocated zeros after the end of the log."""


class LsmSuite(ExactStats):
    """The suite for the LSM engine. The worker runs its jobs only when a test calls :meth:`settle`."""

    tells_when_full = True
    _disk: Disk

    @pytest.fixture(autouse=True)
    def worker(self) -> None:
        self._worker = HandWorker()

    def open(self) -> Engine:
        return open_lsm(self._disk, SMALL, self._worker, clock=self.clock)

    def abandon(self, engine: Engine) -> None:
        # The worker exits with its node. The next engine restarts any unfinished jobs.
        self._worker = HandWorker()

    def settle(self, engine: Engine) -> None:
        while self._worker.work() or engine.compact_due():
            pass


class TestLsmEngineOnMemoryDisk(LsmSuite):
    @pytest.fixture(autouse=True)
    def disk(self) -> None:
        self._disk: MemoryDisk = MemoryDisk()

    def abandon(self, engine: Engine) -> None:
        super().abandon(engine)
        self._disk = self._disk.kill()


class TestLsmEngineOnOsDisk(LsmSuite):
    @pytest.fixture(autouse=True)
    def folder(self, tmp_path: Path) -> None:
        self._disk = OsDisk(tmp_path / "data")


class TestLsmEngineThatIsNeverAtRest(TestLsmEngineOnMemoryDisk):
    """The LSM engine with a flush and a compaction before each data access, unless a batch is queued."""

    tells_when_full = False

    def open(self) -> Engine:
        return cast("Engine", NeverAtRest(super().open(), self))


class NeverAtRest:
    """An engine wrapper that moves all data to tables before each data access."""

    def __init__(self, engine: Engine, suite: EngineSuite) -> None:
        self._engine = engine
        self._suite = suite

    def __getattr__(self, name: str) -> object:
        engine = self._engine
        if name in (
            "get",
            "multi_get",
            "scan",
            "iterate",
            "iterate_chunks",
            "snapshot",
            "apply",
            "purge",
            "drop_range",
        ):
            with suppress(ShuttingDown):
                if engine.applied_lsn == engine.durable_lsn:
                    self._suite.move_to_disk(engine)
        return getattr(engine, name)


class TestRocksEngine(EngineSuite):
    @pytest.fixture(autouse=True)
    def folder(self, tmp_path: Path) -> None:
        self._place = tmp_path / "data"
        self._place.mkdir()

    def open(self) -> Engine:
        return open_rocks(OsFolder(self._place), SMALL, clock=self.clock)

    def abandon(self, engine: Engine) -> None:
        """Continue with a copy of the files, because RocksDB locks its directory until it is closed."""
        image = self._place.with_name(f"{self._place.name}+")
        self.settle(engine)
        copy_at_rest(self._place, image)
        self._place = image

    def settle(self, engine: Engine) -> None:
        def is_idle() -> bool:
            return not any(count for name, count in engine.stats().items() if name.startswith("running_"))

        wait_for(is_idle, seconds=PATIENCE_S, pause_seconds=0.001)
