"""Processes that kvbus starts do not import modules from the current directory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import kvbus
from kvbus.local.process import DetachedProcess, module_command, module_environment
from kvbus.runtime.transport.sockets import check_addresses
from tests.live.command_server import environment

POOL = """
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from kvbus.system.child_process import exclude_cwd_from_child_imports
exclude_cwd_from_child_imports()
with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
    print(pool.submit(abs, -7).result())
"""


@pytest.fixture
def strange_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory whose files shadow standard library modules."""
    for name in ("queue", "types", "select", "signal"):
        (tmp_path / f"{name}.py").write_text("jobs = []")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_node_imports_nothing_from_the_current_folder(strange_folder: Path) -> None:
    done = subprocess.run(module_command("kvbus", "--version"), env=environment(), capture_output=True, check=True)
    assert done.stdout.decode() == f"kvbus {kvbus.__version__}\n"


def test_a_worker_imports_nothing_from_the_current_folder(strange_folder: Path) -> None:
    done = subprocess.run([sys.executable, "-P", "-c", POOL], env=environment(), capture_output=True, check=False)
    assert (done.stdout, done.stderr) == (b"7\n", b"")


def test_checkout_in_the_current_directory_is_added_to_pythonpath(monkeypatch: pytest.MonkeyPatch) -> None:
    root = Path(kvbus.__file__).parents[1]
    monkeypatch.setenv("PYTHONPATH", "modes")
    monkeypatch.chdir(root)
    assert module_environment()["PYTHONPATH"] == f"modes{os.pathsep}{root}"


# If warnings are errors, a leaked socket is never closed and its context waits for it for ever.
@pytest.mark.timeout(20)
def test_addresses_are_checked_without_a_socket_left_open() -> None:
    check_addresses({"client": "tcp://127.0.0.1:*", "peer": "tcp://127.0.0.1:*"})


def test_detached_process_causes_no_resource_warning() -> None:
    process = DetachedProcess([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    pid, pipe = process.pid, process.stdin
    assert pipe is not None
    del process
    pipe.close()
    os.waitpid(pid, 0)
