"""Child processes never outlive the command or test run that started them, however it exits."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from time import monotonic

import pytest

from tests.live import polling
from tests.live.processes import children, is_alive

OWNER = """
import json, os, sys, time
from kvbus.local.temporary import TemporaryCluster

with TemporaryCluster(2) as cluster:
    if "forks" in sys.argv and not os.fork():
        os.closerange(0, 3)
        time.sleep(30)
        os._exit(0)
    nodes = cluster.nodes.values()
    started = [str(cluster.folder), *[node.pid for node in nodes], *[node.client for node in nodes]]
    print(json.dumps(started), flush=True)
    sys.stdin.read()
"""
TORTURE = [sys.executable, "-m", "kvbus", "torture", "--seeds", "1-500", "--jobs", "2"]
wait_for = partial(polling.wait_for, seconds=15, pause_seconds=0.05)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("also", [(), ("forks",)], ids=["alone", "with a child"])
def test_a_temporary_clusters_nodes_and_folder_do_not_outlive_their_owner(
    number: signal.Signals, also: tuple[str, ...]
) -> None:
    command = [sys.executable, "-c", OWNER, *also]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        folder, *pids = json.loads(owner.stdout.readline())[:3]
        assert all(map(is_alive, pids))
        owner.send_signal(number)
    wait_for(lambda: not any(map(is_alive, pids)) and not Path(folder).exists())


@pytest.mark.parametrize("also", [(), ("forks",)], ids=["alone", "with a child"])
def test_clean_exit_leaves_no_nodes_or_folder(also: tuple[str, ...]) -> None:
    begun = monotonic()
    done = subprocess.run([sys.executable, "-c", OWNER, *also], input=b"", capture_output=True, check=True)
    assert monotonic() - begun < 25, "its owner waited for a child that is none of its business"
    folder, *pids = json.loads(done.stdout)[:3]
    assert not any(map(is_alive, pids))
    assert not Path(folder).exists()
    assert done.stderr == b""


def test_concurrent_temporary_clusters_use_distinct_ports() -> None:
    with ExitStack() as owners:
        running = [
            owners.enter_context(
                subprocess.Popen([sys.executable, "-c", OWNER], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            for _ in range(3)
        ]
        reports = [json.loads(owner.stdout.readline()) for owner in running if owner.stdout is not None]
        addresses = [address for each in reports for address in each[3:]]
        assert len(addresses) == len({*addresses}) == 6
        assert all(is_alive(pid) for each in reports for pid in each[1:3])
        for owner in running:
            owner.communicate()


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Let children receive SIGINT, which they would ignore if this test run was started in the background."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("interruptible")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_campaign_prints_partial_results(number: signal.Signals, tmp_path: Path) -> None:
    journal = tmp_path / "journal"
    command = [*TORTURE, "--resume", str(journal)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as campaign:
        try:
            wait_for(lambda: journal.exists() and len(journal.read_text(encoding="utf-8").splitlines()) > 2, seconds=60)
            campaign.send_signal(number)
            shown, said = campaign.communicate(timeout=60)
        finally:
            campaign.kill()
    assert campaign.returncode == 130
    assert "durable" in shown
    assert "of 500 seeds; use --resume FILE to make a campaign resumable" in shown
    assert said.startswith("stopped after ")
    assert len(said.splitlines()) == 1


def test_a_campaigns_workers_do_not_outlive_it() -> None:
    with subprocess.Popen(TORTURE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as campaign:
        try:
            wait_for(lambda: len(children(campaign.pid)) >= 3)
            workers = children(campaign.pid)
        finally:
            campaign.kill()
    wait_for(lambda: not any(map(is_alive, workers)))


WORKING = """
import asyncio
from kvbus.runtime.process_worker import ProcessWorker

async def work() -> None:
    worker, done = ProcessWorker(), asyncio.Event()
    worker.submit(abs, -1, lambda outcome: done.set())
    await done.wait()
    print("ready", flush=True)
    await asyncio.sleep(600)

if __name__ == "__main__":
    asyncio.run(work())
"""


def test_a_nodes_worker_does_not_outlive_it(tmp_path: Path) -> None:
    script = tmp_path / "owner.py"
    script.write_text(WORKING, encoding="utf-8")
    with subprocess.Popen([sys.executable, str(script)], stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        assert owner.stdout.readline() == b"ready\n"
        workers = children(owner.pid)
        assert workers
        owner.kill()
    wait_for(lambda: not any(map(is_alive, workers)))
