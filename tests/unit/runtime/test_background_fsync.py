"""The driver with a real event loop, a real fsync thread and a real directory."""

import asyncio
import threading
from errno import EIO
from types import SimpleNamespace

import pytest

from kvbus.core.metrics import Metrics
from kvbus.core.pacing import Pacer
from kvbus.core.tick import TickSource
from kvbus.runtime.disk import os_disk
from kvbus.runtime.disk.sync_thread import SyncThread
from kvbus.runtime.driver import Driver
from kvbus_storage import EngineOptions, open_lsm
from tests.workers import HandWorker

NO_TRANSPORT = SimpleNamespace(
    has_pending_input=False,
    gossip=list,
    data_descriptors=list,
    control_descriptors=list,
    receive=lambda tick: None,
    set_wake_callback=lambda callback: None,
    poll=lambda now: False,
    is_settled=lambda: True,
    flood_bytes=lambda now: 0,
)


class WritingNode:
    """A node that stores the name of each job, and records what its ticks report."""

    def __init__(self, engine):
        self.modes, self.engine, self.persisted, self.errors = {}, engine, 0, []
        self.changed, self.pacer, self.metrics = asyncio.Event(), Pacer(), Metrics()
        self.ticks = TickSource(may_reuse=True)

    def step(self, tick, out):
        for job in tick.jobs:
            self.engine.apply([job.encode()], [b"1"])
            out.commit = True
        self.persisted = tick.persisted or self.persisted
        self.changed.set()

    def fatal(self, error):
        self.errors.append(error)
        self.changed.set()

    async def until(self, condition):
        async with asyncio.timeout(20):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


@pytest.fixture
def run(tmp_path):
    """Run ``scenario(driver, node)``, and return the keys that a restart recovers."""

    async def serve(engine, scenario):
        node = WritingNode(engine)
        driver = Driver(node, NO_TRANSPORT, engine, SyncThread(), trace=lambda event, fields: None, fatal=node.fatal)
        driver.start()
        try:
            driver.run_job("first")
            await node.until(lambda: node.persisted == 1)
            await scenario(driver, node)
        finally:
            driver.stop()

    def run(scenario):
        disk = os_disk.OsDisk(tmp_path)
        engine = open_lsm(disk, EngineOptions(), HandWorker())
        asyncio.run(serve(engine, scenario))
        engine.close()
        engine = open_lsm(disk, EngineOptions(), HandWorker())
        keys = [key for key, _ in engine.scan(b"", b"\xff")]
        engine.close()
        disk.close()
        return keys

    return run


def test_the_node_is_stepped_while_an_fsync_hangs(run, monkeypatch):
    released, threads = threading.Event(), []

    def hang(descriptor):
        threads.append(threading.current_thread().name)
        assert released.wait(20)

    async def scenario(driver, node):
        with monkeypatch.context() as patch:
            patch.setattr(os_disk, "_sync_data", hang)
            for job in "abc":
                driver.run_job(job)
                await asyncio.sleep(0)
            assert (node.engine.applied_lsn, node.persisted) == (4, 1)
            released.set()
            await node.until(lambda: node.persisted == 4)
        assert threads == ["fsync", "fsync"]

    assert run(scenario) == [b"a", b"b", b"c", b"first"]


def test_no_end_of_an_fsync_is_missed_and_a_stop_keeps_the_last_write(run):
    async def scenario(driver, node):
        for number in range(200):
            driver.run_job(str(number))
            await node.until(lambda: node.persisted == node.engine.applied_lsn)
        driver.run_job("last")

    assert len(run(scenario)) == 202


def test_a_failed_fsync_is_fatal_and_acknowledges_nothing(run, monkeypatch):
    def fail(descriptor):
        raise OSError(EIO, "Input/output error")

    async def scenario(driver, node):
        with monkeypatch.context() as patch:
            patch.setattr(os_disk, "_sync_data", fail)
            driver.run_job("a")
            await node.until(lambda: node.errors)
        assert (node.errors[0].errno, node.persisted) == (EIO, 1)

    run(scenario)
