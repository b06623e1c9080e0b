"""A killed node may briefly keep its ports if its main thread has exited while another thread waits for the disk."""

import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from threading import Timer

import pytest

from kvbus.local.folder import planned_node
from kvbus.local.ports import check_ports
from kvbus.local.process import is_exiting, is_node
from tests.live.ports import free_base_port

# The main thread exits. The other thread holds the port until standard input is closed.
_LEAVING = """
import ctypes, socket, sys, threading
held = socket.create_server(("127.0.0.1", int(sys.argv[1])))
main = threading.get_native_id()
def hold():
    while open(f"/proc/self/task/{main}/stat").read().rpartition(")")[2].split()[0] != "Z":
        pass
    print("alone", flush=True)
    sys.stdin.read()
    held.close()
threading.Thread(target=hold).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@pytest.fixture
def port() -> int:
    return free_base_port(1)


@pytest.fixture
def leaving(port: int) -> Iterator[subprocess.Popen[str]]:
    """Yield a process that listens on ``port`` after its main thread has exited."""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", _LEAVING, str(port)], stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "alone\n"
        yield process
        process.kill()


def test_process_without_its_main_thread_is_ending_until_all_threads_exit(leaving: subprocess.Popen[str]) -> None:
    assert not is_node(leaving.pid, sys.executable)
    assert is_exiting(leaving.pid)
    leaving.kill()
    while is_exiting(leaving.pid):
        pass
    # The process is a zombie now.
    assert Path(f"/proc/{leaving.pid}").exists()
    leaving.wait()
    assert not is_exiting(leaving.pid)


def test_running_process_is_not_ending() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        assert not is_exiting(process.pid)


def test_wait_for_end_returns_only_when_the_ports_are_free(
    leaving: subprocess.Popen[str], port: int, tmp_path: Path
) -> None:
    node = replace(planned_node(tmp_path, 0, port), pid=leaving.pid)
    assert leaving.stdin is not None
    Timer(0.3, leaving.stdin.close).start()
    assert node.wait_for_exit()
    check_ports([node])
