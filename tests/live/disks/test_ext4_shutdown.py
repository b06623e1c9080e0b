"""Simulated power failures: fsynced data survives a file system shutdown under a writing engine.

Shutting ext4 down without a journal flush loses everything that was not fsynced, including directory entries.
"""

import fcntl
import json
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from time import sleep

import pytest

from kvbus.local.process import send_signal
from tests.live.command_server import environment
from tests.live.engine_process import Line, check_crashes, writing
from tests.live.polling import wait_for
from tests.live.private_mounts import PrivateMounts, make_image, need_images

SEED = 20_261_124
_SHUTDOWN = 0x8004587D
_WITHOUT_JOURNAL_FLUSH = struct.pack("I", 2)
_IMAGE_BYTES = 96 << 20
_MOST_FLUSHES = 12
_EXIT_SECONDS = 10.0
_GONE_SECONDS = 10.0

# This script simulates a test run that is killed while an engine writes to a mounted image.
_OWNER = """
import json, sys
from pathlib import Path
from tests.live.engine_process import EngineProcess
from tests.live.private_mounts import PrivateMounts, make_image

place = Path(sys.argv[1])
mounts = PrivateMounts()
make_image(place / "image", 32 << 20)
(place / "mounted").mkdir()
mounts.mount_image(place / "image", place / "mounted")
process = EngineProcess(place / "mounted" / "data", place / "output", mounts.within)
process.wait_until_written(flushes=1)
print(json.dumps([process.pid, *process.workers()]), flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True, scope="module")
def machine() -> None:
    """Skip the module if no image can be mounted."""
    need_images()


def shut_down(folder: Path) -> None:
    """Shut down the ext4 file system of ``folder`` immediately, so that it writes nothing more."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.ioctl(descriptor, _SHUTDOWN, _WITHOUT_JOURNAL_FLUSH)
    finally:
        os.close(descriptor)


def loop_devices(image: Path) -> list[str]:
    """Return the loop devices that are backed by ``image``."""
    backing = Path("/sys/block").glob("loop*/loop/backing_file")
    return [str(file) for file in backing if file.read_text(encoding="utf-8").strip() == str(image)]


def _shutdowns(place: Path, rounds: int) -> Iterator[tuple[Line, Path]]:
    """Run writers on a mounted image, shut the file system down under each, and mount it again."""
    random, image, mounted = Random(SEED), place / "image", place / "mounted"
    mounted.mkdir()
    make_image(image, _IMAGE_BYTES)
    for _ in range(rounds):
        with PrivateMounts() as mounts:
            mounts.mount_image(image, mounted)
            with writing(mounted / "data", place / "output", mounts.within) as process:
                process.wait_until_written(random.randrange(_MOST_FLUSHES))
                sleep(random.uniform(0.0, 0.05))
                shut_down(mounts.view(mounted))
                assert process.wait(_EXIT_SECONDS) == 1, process.errors
                line = process.line()
            mounts.unmount(mounted)
            mounts.mount_image(image, mounted)
            yield line, mounts.view(mounted) / "data"
            mounts.unmount(mounted)
    assert loop_devices(image) == []


@pytest.mark.slow
def test_acknowledged_writes_survive_five_file_system_shutdowns(tmp_path: Path) -> None:
    check_crashes(_shutdowns(tmp_path, 5))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_acknowledged_writes_survive_a_hundred_file_system_shutdowns(tmp_path: Path) -> None:
    check_crashes(_shutdowns(tmp_path, 100))


def test_shutdown_loses_unsynced_data(tmp_path: Path) -> None:
    """The other tests prove nothing unless the shutdown really loses data."""
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    make_image(tmp_path / "image", 16 << 20)
    with PrivateMounts() as mounts:
        mounts.mount_image(tmp_path / "image", mounted)
        view = mounts.view(mounted)
        with (view / "synced").open("wb") as file:
            file.write(b"synced")
            file.flush()
            os.fsync(file.fileno())
        (view / "unsynced").write_bytes(b"unsynced")
        shut_down(view)
        mounts.unmount(mounted)
        mounts.mount_image(tmp_path / "image", mounted)
        assert sorted(path.name for path in view.iterdir()) == ["lost+found", "synced"]
        assert (view / "synced").read_bytes() == b"synced"
        mounts.unmount(mounted)


def test_nothing_stays_mounted_when_the_tests_are_killed(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-c", _OWNER, str(tmp_path)]
    with subprocess.Popen(command, env=environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        writer, *workers = json.loads(owner.stdout.readline())
        assert len(workers) == 1
        assert len(loop_devices(tmp_path / "image")) == 1
        owner.send_signal(signal.SIGKILL)
    try:
        wait_for(
            lambda: not (loop_devices(tmp_path / "image") or Path(f"/proc/{writer}").exists()),
            lambda: f"left: {loop_devices(tmp_path / 'image')}",
            seconds=_GONE_SECONDS,
            pause_seconds=0.02,
        )
    finally:
        for worker in workers:
            send_signal(worker, signal.SIGKILL)
