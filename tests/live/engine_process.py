"""A subprocess that writes to an engine with a worker until a test kills it.

After each batch it prints the latest durable sequence number and the counts of flushes and compactions. Usage:
``engine_process.py FOLDER``.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.runtime.process_worker import ProcessWorker
from kvbus_storage import EngineOptions, LsmEngine, open_lsm
from tests.live.command_server import environment
from tests.live.polling import wait_for
from tests.live.processes import children, command_line, running_processes
from tests.live.written_keys import WrittenKeys, last_number, write
from tests.workers import HandWorker

# These small sizes cause dozens of flushes per second, and compactions at several levels.
OPTIONS = EngineOptions(
    memory_bytes=1 << 20,
    table_bytes=32 << 10,
    level0_runs=2,
    level1_bytes=64 << 10,
    level_ratio=2,
    guard_bytes=32 << 10,
    compaction_bytes_s=1 << 30,
)
_NUMBERS_A_BATCH = 8
_MOST_FROZEN = 4
_START_SECONDS = 20.0
_END_SECONDS = 5.0
_POLL_SECONDS = 0.005


class Line(NamedTuple):
    """One line of the output."""

    number: int = 0
    flushes: int = 0
    compactions: int = 0


class EngineProcess:
    """A handle to the writer process. ``within`` is a command prefix that must exec the writer."""

    def __init__(self, folder: Path, output: Path, within: Sequence[str] = ()) -> None:
        self._output = output
        self._errors = output.with_suffix(".err")
        with output.open("wb") as out, self._errors.open("wb") as err:
            self._process = subprocess.Popen(
                [*within, sys.executable, "-P", str(Path(__file__)), str(folder)],
                env=environment(),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def errors(self) -> str:
        """The process's standard error so far."""
        return self._errors.read_text(encoding="utf-8", errors="replace")

    def line(self) -> Line:
        """Return the last complete line of the output."""
        with self._output.open("rb") as file:
            file.seek(max(file.seek(0, os.SEEK_END) - 200, 0))
            lines = file.read().split(b"\n")[:-1]
        return Line(*map(int, lines[-1].split())) if lines else Line()

    def wait_until_written(self, flushes: int = 0) -> None:
        """Wait until the writer has recovered and has written a batch after at least ``flushes`` flushes."""

        def has_written() -> bool:
            if (line := self.line()).number and line.flushes >= flushes:
                return True
            assert self._process.poll() is None, self.errors
            return False

        wait_for(has_written, lambda: (self.line(), self.errors), seconds=_START_SECONDS, pause_seconds=_POLL_SECONDS)

    def workers(self) -> list[int]:
        """Return the process ids of the writer's workers."""
        return [child for child in children(self.pid) if b"spawn_main" in command_line(child)]

    def kill(self) -> Line:
        """Send SIGKILL to the writer, but not to its worker, and return the writer's last line."""
        assert self._process.poll() is None, self.errors
        self._process.send_signal(signal.SIGKILL)
        self._process.wait()
        return self.line()

    def wait(self, timeout_seconds: float) -> int:
        """Wait for the process to exit and return its exit code."""
        return self._process.wait(timeout_seconds)

    def clear(self) -> None:
        """Kill the process group and wait until all its processes have exited.

        A worker that has forked but not yet called exec still holds the directory lock that it inherited.
        """
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()
        wait_for(
            lambda: all(each.group != self.pid for each in running_processes()),
            f"a part of {self.pid} still runs",
            seconds=_END_SECONDS,
            pause_seconds=_POLL_SECONDS,
        )


@contextmanager
def writing(folder: Path, output: Path, within: Sequence[str] = ()) -> Iterator[EngineProcess]:
    """Run a writer process, and kill it and its worker afterwards."""
    process = EngineProcess(folder, output, within)
    try:
        yield process
    finally:
        process.clear()


def check_crashes(crashes: Iterable[tuple[Line, Path]]) -> None:
    """Check the folder after each crash, given the writer's last line. The crashes must have met background work."""
    keys, rounds, stored, flushes, compactions = WrittenKeys(), 0, 0, 0, 0
    for line, folder in crashes:
        rounds, flushes, compactions = rounds + 1, flushes + line.flushes, compactions + line.compactions
        stored = check_folder(folder, keys, max(line.number, stored))
    assert stored > 100 * rounds
    assert flushes > rounds
    assert compactions > rounds // 2


def check_folder(folder: Path, keys: WrittenKeys, acknowledged: int) -> int:
    """Recover the engine in ``folder`` in this process, check its contents and check for orphaned files.

    Return the latest stored sequence number.
    """
    disk = OsDisk(folder)
    try:
        engine = open_lsm(disk, OPTIONS, HandWorker())
        try:
            stored = keys.check(engine, acknowledged)
            names = disk.list()
            stats = engine.stats()
            assert sum(name.startswith("table-") for name in names) == stats["tables"], names
            assert sum(name.startswith("manifest-") for name in names) == 1, names
        finally:
            engine.close()
    finally:
        disk.close()
    return stored


async def _write_without_end(folder: str) -> None:
    engine = open_lsm(OsDisk(folder), OPTIONS, ProcessWorker())
    number = last_number(engine)
    while True:
        for _ in range(_NUMBERS_A_BATCH):
            number += 1
            write(engine, number)
        engine.commit()
        stats = engine.stats()
        os.write(1, b"%d %d %d\n" % (number, stats["flushes"], stats["compactions"]))
        await asyncio.sleep(0)
        await _let_the_worker_catch_up(engine)


async def _let_the_worker_catch_up(engine: LsmEngine) -> None:
    stats = engine.stats()
    # Alternate between two states. The engine compacts only while no memtable awaits a flush, and a kill loses several
    # memtables only while some do.
    most = _MOST_FROZEN if stats["flushes"] % 2 else 0
    while engine.stats()["frozen_memtables"] > most:
        engine.flush_due()
        await asyncio.sleep(0.001)


if __name__ == "__main__":
    asyncio.run(_write_without_end(sys.argv[1]))
