"""Commands with closed, full or unread standard streams print at most one error line and no traceback."""

import subprocess
import sys

import pytest

from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster

KVBUS = f"{sys.executable} -m kvbus"
FULL = "kvbus: the output cannot be written: No space left on device\n"
NO_INPUT = "kvbus: standard input is closed; pipe data to the command, or pass a value or file as an argument\n"


def said(cluster: LocalCluster, command: str, *, unbuffered: str = "") -> tuple[int, str]:
    """Run a shell command and return its exit code and standard error."""
    settings = {**environment(), "KVBUS_DIR": str(cluster.folder), "PYTHONUNBUFFERED": unbuffered}
    done = subprocess.run(["bash", "-c", command], env=settings, stderr=subprocess.PIPE, text=True, check=False)
    return done.returncode, done.stderr


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("command", ["status", "scan -o json", "cluster --help"])
def test_full_disk_on_standard_output_is_reported(cluster: LocalCluster, command: str, unbuffered: str) -> None:
    assert said(cluster, f"{KVBUS} {command} >/dev/full", unbuffered=unbuffered) == (1, FULL)


def test_a_closed_standard_input_is_not_taken_for_an_empty_value(cluster: LocalCluster) -> None:
    assert said(cluster, f"{KVBUS} put streams-empty - <&-") == (1, NO_INPUT)
    assert said(cluster, f"{KVBUS} get streams-empty >&-")[0] == 3


def test_closed_standard_output_is_not_an_error(cluster: LocalCluster) -> None:
    assert said(cluster, f"{KVBUS} cluster status | true") == (0, "")
    assert said(cluster, f"{KVBUS} status >&-") == (0, "")


def test_output_that_is_written_only_in_part_is_reported(cluster: LocalCluster, tmp_path) -> None:
    command = f"{KVBUS} put long {'x' * 9000} >/dev/null; ulimit -f 4; {KVBUS} get long >{tmp_path}/value"
    assert said(cluster, command, unbuffered="1") == (1, "kvbus: the output cannot be written: File too large\n")
