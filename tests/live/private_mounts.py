"""Private file systems for tests, which other processes cannot see and which are always cleaned up.

A helper process holds a mount namespace and dies with the test, as does every command that the test runs in the
namespace. When the last of these processes exits, the kernel removes the mounts and their loop devices.
"""

import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from kvbus.cli.faults.lab.namespaces import check_machine
from kvbus.errors import ConfigError
from tests.live.local_cluster import DIE_WITH_PARENT
from tests.live.polling import wait_for
from tests.programs import output_of, run_program

_PACKAGES = {
    "fallocate": "util-linux",
    "ip": "iproute2",
    "tc": "iproute2",
    "prlimit": "util-linux",
    "mkfs.ext4": "e2fsprogs",
    "mount": "mount",
    "nsenter": "util-linux",
    "setpriv": "util-linux",
    "strace": "strace",
    "umount": "mount",
    "unshare": "util-linux",
}
_MOUNT_TOOLS = ("mount", "nsenter", "setpriv", "umount", "unshare")
_IMAGE_TOOLS = ("fallocate", "mkfs.ext4")
_BUSY_SECONDS = 5.0


class PrivateMounts:
    """A mount namespace. ``within`` is a command prefix that execs a command inside it."""

    def __init__(self) -> None:
        held = "echo; exec cat"
        self._holder = subprocess.Popen(
            [*DIE_WITH_PARENT, "unshare", "--mount", "--propagation", "private", "sh", "-c", held],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == b"\n", "no namespace was made"
        self.within = ("nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt", *DIE_WITH_PARENT)

    def run(self, *command: str) -> None:
        """Run a command in the namespace, which must succeed."""
        output_of(*self.within, *command)

    def mount_memory(self, folder: Path, size_bytes: int) -> None:
        """Mount an empty tmpfs at ``folder``."""
        self.run("mount", "--types", "tmpfs", "--options", f"size={size_bytes}", "kvbus-test", str(folder))

    def mount_image(self, image: Path, folder: Path) -> None:
        """Mount ``image`` at ``folder`` through a loop device that is released on unmount."""
        self.run("mount", "--options", "loop", str(image), str(folder))

    def unmount(self, folder: Path) -> None:
        """Unmount ``folder``, retrying while it is busy."""
        wait_for(
            lambda: (
                not subprocess.run((*self.within, "umount", str(folder)), capture_output=True, check=False).returncode
            ),
            lambda: f"{folder} is still in use",
            seconds=_BUSY_SECONDS,
            pause_seconds=0.02,
        )

    def view(self, path: Path) -> Path:
        """Return the path through which this process can access ``path`` inside the namespace."""
        return Path(f"/proc/{self._holder.pid}/root{path}")

    def close(self) -> None:
        """Release the namespace."""
        self._holder.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def make_image(image: Path, size_bytes: int) -> None:
    """Make an ext4 file system in a sparse file."""
    with image.open("wb") as file:
        file.truncate(size_bytes)
    subprocess.run(["mkfs.ext4", "-q", "-F", str(image)], check=True, capture_output=True)


def need_tools(*tools: str) -> None:
    """Skip the test unless it runs as root on Linux with all ``tools``. The message names missing packages."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux")
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if missing:
        packages = " ".join(dict.fromkeys(_PACKAGES[tool] for tool in missing))
        pytest.skip(f"finds no {', '.join(missing)} on the PATH; on Debian or Ubuntu: apt-get install {packages}")


def need_mounts() -> None:
    """Skip the test if no file system can be mounted in a namespace."""
    need_tools(*_MOUNT_TOOLS)
    _skip_for(_why_no_memory_mount())


def need_images() -> None:
    """Skip the test if no ext4 image can be mounted in a namespace."""
    need_mounts()
    need_tools(*_IMAGE_TOOLS)
    _skip_for(_why_no_image_mount())


def _skip_for(reason: str) -> None:
    if reason:
        pytest.skip(reason)


@cache
def _why_no_memory_mount() -> str:
    command = ["unshare", "--mount", "mount", "--types", "tmpfs", "kvbus-test", "/mnt"]
    done = run_program(*command)
    return f"cannot mount in a namespace (in a container: --privileged): {done.stderr}" if done.returncode else ""


@cache
def _why_no_image_mount() -> str:
    script = 'set -e; image=$(mktemp); trap "rm $image" EXIT; truncate --size 4M "$image"; mkfs.ext4 -q -F "$image"; '
    command = ["unshare", "--mount", "sh", "-c", script + 'mount -o loop "$image" /mnt; umount /mnt']
    done = run_program(*command)
    return f"cannot mount an ext4 image through a loop device: {done.stderr}" if done.returncode else ""


def need_lab() -> None:
    """Skip the test if this machine cannot run a lab, with the command's own error message."""
    try:
        check_machine()
    except ConfigError as error:
        pytest.skip(str(error))
