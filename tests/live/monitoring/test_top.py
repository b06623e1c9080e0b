"""``kvbus top`` on a real cluster, with and without a terminal."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import termios

import pytest

from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster, run_kvbus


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
        output = b""
        while b"3 of 3 nodes up" not in output:
            output += os.read(ours, 4096)
        assert not _takes_lines(its)
        os.write(ours, end)
        assert top.wait(10) == 0
    assert _takes_lines(its)
    assert b"Traceback" not in os.read(ours, 1 << 16)
    os.close(ours)
    os.close(its)


def _takes_lines(terminal: int) -> bool:
    return bool(termios.tcgetattr(terminal)[3] & termios.ICANON)
