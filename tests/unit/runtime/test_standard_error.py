"""A process keeps running when its standard error is full, closed or has no reader."""

import fcntl
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvbus.runtime import standard_error
from kvbus.runtime.standard_error import BackgroundWriter
from tests.live.command_server import environment

pytestmark = pytest.mark.tier("nightly")


PIPE_BYTES = 4096
# This script writes more than a pipe holds, through each of a node's logging paths, and then exits as after a bug.
TALKATIVE = """
import logging, os, warnings
from kvbus.runtime.logs import configure_logs
from kvbus.runtime.server import Server, _log_event
try:
    configure_logs("n1")
    server = Server.__new__(Server)
    for number in range(200):
        _log_event("serving", {"number": number, "unknown": {("a", 1): object()}})
        logging.getLogger("uvicorn.error").error("%d requests", "many")
        warnings.warn(f"warning {number}")
    print("goes on", flush=True)
    server._fatal(ValueError("a bug"))
finally:
    os._exit(7)
"""
WORKER = """
import asyncio, os, sys
from kvbus.runtime.process_worker import ProcessWorker

async def main():
    loop, worker = asyncio.get_running_loop(), ProcessWorker()
    ended = loop.create_future()
    worker.submit(exec, "import sys; sys.stderr.write('x' * 1_000_000)", ended.set_result)
    print(await ended, flush=True)
    os._exit(0)

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[int, int]]:
    """Yield both ends of a small pipe, and disable the writer's grace period for its final output."""
    monkeypatch.setattr(standard_error, "_DRAIN_SECONDS", 0.0)
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    yield reading, writing
    os.close(writing)


def test_unread_pipe_does_not_block_the_writer(pipe: tuple[int, int]) -> None:
    writer = BackgroundWriter(pipe[1])
    for _ in range(10_000):
        assert writer.write(bytes(PIPE_BYTES)) == PIPE_BYTES
    writer.close()
    os.close(pipe[0])


def test_line_after_a_truncated_one_is_complete(pipe: tuple[int, int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standard_error, "_DRAIN_SECONDS", 60.0)
    reading, writing = pipe
    # A non-blocking pipe rejects the excess bytes, as a full disk does.
    os.set_blocking(writing, False)
    writer = BackgroundWriter(writing)
    writer.write(b"x" * 2 * PIPE_BYTES + b"\n")
    writer.write(b"refused\n")
    writer.drain()
    assert os.read(reading, 2 * PIPE_BYTES) == b"x" * PIPE_BYTES
    writer.write(b"whole\n")
    writer.close()
    assert os.read(reading, PIPE_BYTES) == b"\nwhole\n"
    os.close(reading)


@pytest.mark.parametrize("kind", ["full", "closed", "unread"])
def test_node_with_unusable_stderr_keeps_running_and_exits_on_a_bug(kind: str) -> None:
    reading, writing = os.pipe()
    if kind == "full":
        os.close(writing)
        writing = os.open("/dev/full", os.O_WRONLY)
    elif kind == "closed":
        os.close(reading)
    command = [sys.executable, "-c", TALKATIVE]
    done = subprocess.run(command, env=environment(), stdout=subprocess.PIPE, stderr=writing, check=False, timeout=20)
    assert (done.stdout, done.returncode) == (b"goes on\n", 1)


def test_node_with_working_stderr_loses_no_output_at_exit(tmp_path: Path) -> None:
    with (tmp_path / "log").open("wb") as log:
        command = [sys.executable, "-c", TALKATIVE]
        subprocess.run(command, env=environment(), stdout=subprocess.DEVNULL, stderr=log, check=False, timeout=20)
    lines = (tmp_path / "log").read_text().splitlines()
    said = [json.loads(line) for line in lines if line.startswith("{")]
    assert [line["number"] for line in said if line["event"] == "serving"] == list(range(200))
    assert sum("Arguments: ('many',)" in line for line in lines) == 200
    assert "a bug" in said[-1]["exception"]


def test_worker_with_unread_stderr_completes_its_job(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(WORKER)
    reading, writing = os.pipe()
    command = [sys.executable, str(tmp_path / "worker.py")]
    done = subprocess.run(command, env=environment(), stdout=subprocess.PIPE, stderr=writing, check=False, timeout=20)
    os.close(writing)
    os.close(reading)
    assert done.stdout == b"None\n"


def test_a_log_file_stays_small_and_keeps_its_newest_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standard_error, "_MAX_FILE_BYTES", 1000)
    file, older = tmp_path / "log", tmp_path / "log.old"
    with file.open("ab") as log:
        writer = BackgroundWriter(log.fileno(), str(file))
        for number in range(1000):
            writer.write(b"%d\n" % number)
        writer.close()
        # Later output of another process that shares this standard error is kept too.
        os.write(log.fileno(), b"1000\n")
    assert sorted(tmp_path.iterdir()) == [file, older]
    assert 1000 <= older.stat().st_size <= 1010 > file.stat().st_size
    kept = [int(line) for line in (older.read_text() + file.read_text()).split()]
    assert kept == list(range(kept[0], 1001))


def test_file_that_replaced_the_log_is_not_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standard_error, "_MAX_FILE_BYTES", 10)
    file = tmp_path / "log"
    with file.open("ab") as log:
        file.rename(tmp_path / "moved")
        file.write_text("another node's")
        writer = BackgroundWriter(log.fileno(), str(file))
        for _ in range(2):
            writer.write(b"more than ten bytes\n")
        writer.close()
    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == {
        "log": "another node's",
        "moved": "more than ten bytes\n" * 2,
    }
