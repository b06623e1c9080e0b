"""An engine loses no acknowledged write when its process is killed during flushes and compactions."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from random import Random
from time import sleep

import pytest

from tests.live.engine_process import Line, check_crashes, check_folder, writing
from tests.live.polling import wait_for
from tests.live.processes import is_alive
from tests.live.written_keys import WrittenKeys

SEED = 20_261_123
_MOST_FLUSHES = 4
_GONE_SECONDS = 20.0


def _kills(place: Path, rounds: int) -> Iterator[tuple[Line, Path]]:
    """Start writers and kill each at a random moment, sometimes during recovery."""
    random = Random(SEED)
    for _ in range(rounds):
        with writing(place / "data", place / "output") as process:
            if random.random() < 0.8:
                process.wait_until_written(random.randrange(_MOST_FLUSHES))
                sleep(random.uniform(0.0, 0.05))
            else:
                sleep(random.uniform(0.05, 0.4))
            line = process.kill()
        yield line, place / "data"


@pytest.mark.slow
def test_acknowledged_writes_survive_twenty_kills(tmp_path: Path) -> None:
    check_crashes(_kills(tmp_path, 20))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_acknowledged_writes_survive_two_hundred_kills(tmp_path: Path) -> None:
    check_crashes(_kills(tmp_path, 200))


def test_flushes_continue_after_the_worker_is_killed(tmp_path: Path) -> None:
    with writing(tmp_path / "data", tmp_path / "output") as process:
        for _ in range(5):
            process.wait_until_written(process.line().flushes + 3)
            for worker in process.workers():
                os.kill(worker, signal.SIGKILL)
        line = process.kill()
        assert "worker process died" in process.errors
    check_folder(tmp_path / "data", WrittenKeys(), line.number)


def test_the_worker_does_not_outlive_its_process(tmp_path: Path) -> None:
    with writing(tmp_path / "data", tmp_path / "output") as process:
        process.wait_until_written(flushes=1)
        workers = process.workers()
        assert workers
        process.kill()
        wait_for(
            lambda: not any(map(is_alive, workers)),
            "the worker still runs, and may write into the next process's folder",
            seconds=_GONE_SECONDS,
            pause_seconds=0.01,
        )
