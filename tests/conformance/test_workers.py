"""Conformance tests for the process worker of a real node and the inline worker of the simulator."""

import asyncio
import os
import resource
import signal
import sys
from collections.abc import Callable, Generator
from copy import deepcopy
from pathlib import Path
from random import Random

import pytest

from kvbus.errors import CorruptionError, KvbusError, WorkerDied
from kvbus.ports.worker import Worker
from kvbus.runtime.disk.interrupt_affinity import disk_cpus
from kvbus.runtime.process_worker import ProcessWorker
from kvbus.sim.timeline import Timeline
from kvbus.sim.worker import InlineWorker
from tests.programs import run_program

pytestmark = pytest.mark.tier("data")


PATIENCE_SECONDS = 60.0
Pass = Callable[[Callable[[], bool]], None]


def doubled(number: int) -> int:
    if number < 0:
        raise ValueError(f"{number} is negative")
    return 2 * number


def meet_damage(number: int) -> int:
    raise CorruptionError("the block fails its check", "table-00000001", number)


def die(number: int) -> int:
    os.kill(os.getpid(), signal.SIGKILL)
    return number


def own_processors(_: int) -> set[int]:
    return os.sched_getaffinity(0)


async def pass_time(until: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_SECONDS):
        while not until():
            await asyncio.sleep(0.005)


@pytest.fixture(params=["process", "inline"])
def bench(request: pytest.FixtureRequest) -> Generator[tuple[Worker, Pass]]:
    """Yield a worker and a function that advances time until a condition holds."""
    if request.param == "inline":
        timeline = Timeline()
        yield InlineWorker(timeline, Random(1)), lambda until: timeline.run(PATIENCE_SECONDS, until)
        return
    with asyncio.Runner() as runner:

        async def make() -> ProcessWorker:
            return ProcessWorker()

        worker = runner.run(make())
        try:
            yield worker, lambda until: runner.run(pass_time(until))
        finally:
            worker.close()


def test_jobs_run_asynchronously_and_in_order(bench: tuple[Worker, Pass]) -> None:
    worker, pass_time = bench
    found: list[int | Exception] = []
    for number in range(5):
        worker.submit(doubled, number, found.append)
    assert found == []
    pass_time(lambda: len(found) == 5)
    assert found == [0, 2, 4, 6, 8]


def test_job_exception_is_reported_and_the_next_job_runs(bench: tuple[Worker, Pass]) -> None:
    worker, pass_time = bench
    found: list[int | Exception] = []
    worker.submit(doubled, -1, found.append)
    worker.submit(doubled, 1, found.append)
    pass_time(lambda: len(found) == 2)
    assert (str(found[0]), found[1]) == ("-1 is negative", 2)


def test_worker_death_is_reported_and_the_next_job_runs(bench: tuple[Worker, Pass]) -> None:
    worker, pass_time = bench
    found: list[int | Exception] = []
    if isinstance(worker, InlineWorker):
        worker.submit(doubled, 1, found.append)
        worker.kill()
    else:
        worker.submit(die, 1, found.append)
    pass_time(lambda: len(found) == 1)
    assert isinstance(found[0], WorkerDied)
    worker.submit(doubled, 2, found.append)
    pass_time(lambda: len(found) == 2)
    assert found[1] == 4


def test_job_that_calls_sys_exit_is_reported_as_worker_death() -> None:
    found: list[int | Exception] = []

    async def leave() -> None:
        worker = ProcessWorker()
        worker.submit(sys.exit, 1, found.append)
        worker.submit(doubled, 2, found.append)
        await pass_time(lambda: len(found) >= 2)
        worker.close()

    asyncio.run(leave())
    assert isinstance(found[0], WorkerDied)
    assert found[1] == 4


@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="the system gives a process no choice of processors")
def test_worker_process_avoids_the_cpu_that_serves_the_disk(tmp_path: Path) -> None:
    found: list[set[int] | Exception] = []

    async def ask() -> None:
        worker = ProcessWorker(str(tmp_path))
        worker.submit(own_processors, 0, found.append)
        await pass_time(lambda: bool(found))
        worker.close()

    asyncio.run(ask())
    allowed = os.sched_getaffinity(0)
    assert found == [allowed - disk_cpus(str(tmp_path)) or allowed]


def test_no_result_is_reported_after_close(bench: tuple[Worker, Pass]) -> None:
    worker, pass_time = bench
    found: list[int | Exception] = []
    worker.submit(doubled, 1, found.append)
    worker.close()
    looks = iter(range(20))
    pass_time(lambda: next(looks, None) is None if isinstance(worker, ProcessWorker) else False)
    assert found == []


def test_corruption_found_by_a_job_is_reported_with_path_and_offset(bench: tuple[Worker, Pass]) -> None:
    worker, pass_time = bench
    found: list[int | Exception] = []
    worker.submit(meet_damage, 7, found.append)
    worker.submit(doubled, 1, found.append)
    pass_time(lambda: len(found) == 2)
    assert isinstance(found[0], CorruptionError)
    assert (found[0].path, found[0].offset) == ("table-00000001", 7)
    assert str(found[0]) == "table-00000001 at byte 7: the block fails its check"
    assert found[1] == 2


def test_every_kvbus_error_can_be_copied_between_processes() -> None:
    for kind in (each for each in every_kind(KvbusError) if each.__module__ == KvbusError.__module__):
        error = CorruptionError("bad", "file", 3) if issubclass(kind, CorruptionError) else kind("what is wrong")
        copied = deepcopy(error)
        assert (type(copied), str(copied), vars(copied)) == (type(error), str(error), vars(error))


def every_kind(kind: type[KvbusError]) -> list[type[KvbusError]]:
    return [kind, *(each for heir in kind.__subclasses__() for each in every_kind(heir))]


def test_failure_to_start_the_process_is_reported_as_worker_death() -> None:
    found: list[int | Exception] = []

    async def run_out_of_files() -> None:
        worker = ProcessWorker()
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        opened = os.dup(0)
        resource.setrlimit(resource.RLIMIT_NOFILE, (opened, hard))
        try:
            worker.submit(doubled, 1, found.append)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            os.close(opened)
        worker.submit(doubled, 2, found.append)
        await pass_time(lambda: len(found) >= 2)
        worker.close()

    asyncio.run(run_out_of_files())
    assert isinstance(found[0], WorkerDied)
    assert found[1] == 4


KILLED_NODE = """
import asyncio, os, signal
from kvbus.runtime.process_worker import ProcessWorker

async def main():
    done = asyncio.Event()
    ProcessWorker().submit(int, 1, lambda outcome: done.set())
    await done.wait()
    os.kill(os.getpid(), signal.SIGKILL)

if __name__ == "__main__":
    asyncio.run(main())
"""


def test_child_processes_of_a_killed_node_write_nothing_to_stderr(tmp_path: Path) -> None:
    script = tmp_path / "node.py"
    script.write_text(KILLED_NODE)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    # The call returns only when the last child process has exited and closed the output pipes.
    done = run_program(sys.executable, str(script), env=environment, timeout=60)
    assert (done.returncode, done.stderr) == (-signal.SIGKILL, "")
