"""``kvbus top`` on a real cluster, with and without a terminal."""

import os
import re
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from select import select

import pytest

from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run a new cluster. The faults of other tests leave members of the shared one flapping, which is not up."""
    with local_cluster(tmp_path_factory.mktemp("top") / "cluster") as running:
        yield running


def test_hung_node_does_not_block_the_display_of_other_nodes(cluster: LocalCluster) -> None:
    cluster.signal("n2", signal.SIGSTOP)
    try:
        shown = run_kvbus("top", "--dir", str(cluster.folder))
    finally:
        cluster.signal("n2", signal.SIGCONT)
    assert (shown.returncode, shown.stderr) == (0, "")
    assert "2 of 3 nodes up" in shown.stdout
    assert re.search(r"^n2 .*does not answer", shown.stdout, re.MULTILINE)
    rows = {line.split()[0]: line.split() for line in shown.stdout.splitlines() if line.startswith("n")}
    assert rows["n1"][1] == rows["n3"][1] == "up"
    assert "–" not in (rows["n1"][2], rows["n3"][2])


@pytest.mark.parametrize("end", [b"q", b"\x03"])
def test_q_and_ctrl_c_exit_and_restore_the_terminal(cluster: LocalCluster, end: bytes) -> None:
    command = ["setsid", "--ctty", sys.executable, "-m", "kvbus", "top", "--connect", cluster.addresses[0]]
    ours, its = os.openpty()
    settings = {**environment(), "TERM": "xterm", "COLUMNS": "80", "LINES": "24"}
    with subprocess.Popen(command, env=settings, stdin=its, stdout=its, stderr=its) as top:
        try:
            _read_until(ours, b"3 of 3 nodes up")
            assert not _takes_lines(its)
            os.write(ours, end)
            assert top.wait(10) == 0
        finally:
            top.kill()
    assert _takes_lines(its)
    assert b"Traceback" not in os.read(ours, 1 << 16)
    os.close(ours)
    os.close(its)


def _read_until(terminal: int, text: bytes) -> None:
    output, deadline = b"", time.monotonic() + 60
    while text not in output:
        assert time.monotonic() < deadline, output[-2000:].decode(errors="replace")
        if select([terminal], [], [], 1)[0]:
            output += os.read(terminal, 4096)


def _takes_lines(terminal: int) -> bool:
    return bool(termios.tcgetattr(terminal)[3] & termios.ICANON)
