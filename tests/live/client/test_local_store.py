"""``LocalStore`` with real processes that open it together, close it or die."""

import asyncio
import errno
import fcntl
import gc
import os
import shlex
import shutil
import signal
import socket
import stat
import subprocess
import sys
from contextlib import suppress
from copy import deepcopy
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from time import monotonic

import pytest

from kvbus import Client, ConfigError, KvbusError, LocalStore, Unauthorized
from kvbus.local.folder import ClusterFolder
from kvbus.local.process import python_executable
from kvbus.local.store_keeper import RESTART_SECONDS
from tests.live.local_cluster import run_kvbus
from tests.live.polling import poll, wait_for
from tests.programs import output_of

COUNTER = """
import sys
from kvbus import LocalStore
with LocalStore(sys.argv[1]) as store, store.client(deadline_ms=20_000) as client:
    for _ in range(int(sys.argv[2])):
        print(client.incr("count"), flush=True)
"""
CARELESS = """
import gc, os, sys, time
from kvbus import LocalStore
files = []
for _ in range(5):
    with LocalStore(sys.argv[1]).client(deadline_ms=20_000) as client:
        gc.collect()
        time.sleep(0.2)
        count = client.incr("count")
    files.append(len(os.listdir("/dev/fd")))
print(count, files[-1] - files[0])
"""
DAEMON = """
import os, sys, time
from kvbus import LocalStore
from kvbus.local.folder import ClusterFolder
reopened, closed, dropped = (LocalStore(sys.argv[1]) for _ in range(3))
os.closerange(3, 1000)
while ClusterFolder(reopened._folder._path).nodes()[0].pid is not None:
    time.sleep(0.05)
# These files take the numbers of the lost descriptors.
with reopened.client(deadline_ms=20_000) as client:
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(20)]
    closed.close()
    del dropped
    print(client.incr("count"), len([*map(os.fstat, files)]), reopened._folder.reopened() is reopened._folder)
reopened.close()
"""


@pytest.fixture
def folder(tmp_path):
    yield tmp_path / "store"
    for listing in tmp_path.glob("*/cluster.json"):
        if (listing.parent / "n1").exists():
            for node in ClusterFolder(listing.parent).nodes():
                node.kill()


def node_of(folder):
    return ClusterFolder(folder).nodes()[0]


def count(folder, **options):
    with LocalStore(folder, **options) as store, store.client() as client:
        return client.incr("count")


def counter(folder, times):
    command = [sys.executable, "-c", COUNTER, str(folder), str(times)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)


def test_node_runs_until_the_last_user_closes_the_store(folder):
    with LocalStore(folder) as first:
        assert count(folder) == 1
        assert run_kvbus("get", "count", "--dir", str(folder)).returncode == 0

        async def increment():
            async with first.async_client() as client:
                return await client.incr("count")

        assert asyncio.run(increment()) == 2
        with Client.from_url(first.url, key=first.key) as client, client.lock("job", ttl_ms=10_000):
            client.txn(put={"{a}1": "x", "{a}2": "y"})
            client.collection("user/").put("anna", {"age": 30})
            (by_age := client.collection("user/").index("number:age")).create()
            assert by_age.count(start=18) == 1
        with Client.from_url(first.url, key="") as stranger, pytest.raises(Unauthorized):
            stranger.get("count")
        node = node_of(folder)
    assert (node.is_running(), node_of(folder).pid) == (False, None)
    assert '"stopped"' in node.log.read_text().splitlines()[-1]
    assert [stat.S_IMODE(each.stat().st_mode) for each in (Path(first.key), node.folder)] == [0o600, 0o700]
    with pytest.raises(RuntimeError, match="closed"):
        first.client()


def test_processes_that_open_a_new_store_together_lose_no_increment_when_some_are_killed(folder):
    finishing, killed = [counter(folder, 20) for _ in range(2)], [counter(folder, 10**6) for _ in range(2)]
    numbers = [process.stdout.readline() for process in killed]
    for process in finishing:
        numbers += process.communicate()[0].split()
    for process, number in zip(killed, (signal.SIGKILL, signal.SIGTERM), strict=True):
        os.killpg(process.pid, number)
        with process:
            numbers += process.stdout.read().split()
    assert [process.returncode for process in finishing] == [0, 0]
    wait_for(lambda: node_of(folder).pid is None, lambda: "the node has not stopped", seconds=15)
    assert len({*map(int, numbers)}) == len(numbers) >= 42
    assert count(folder) > max(map(int, numbers))


@pytest.mark.parametrize("keyspaces", [None, {"added": {}}], ids=["first topology", "changed topology"])
def test_moved_store_opens_on_other_ports_if_its_own_are_taken(folder, keyspaces):
    assert count(folder, keyspaces=keyspaces) == 1
    port, moved = node_of(folder).port(), folder.rename(folder.with_name("moved"))
    with socket.create_server(("127.0.0.1", port)), LocalStore(moved) as store, store.client() as client:
        assert client.incr("count") == 2
        assert node_of(moved).port() != port
        assert [node["client"] for node in client.topology()["nodes"]] == [node_of(moved).client]
    assert count(moved, keyspaces={"later": {}}) == 3
    assert not folder.exists()


def test_missing_keyspaces_are_added_and_different_ones_are_refused(folder):
    with LocalStore(folder, keyspaces={"default": {"value_bytes": 50_000}, "tags": {"typed": True}}) as store:
        with pytest.raises(ConfigError, match='keyspace tags exists with mode = "ap"'):
            LocalStore(folder, keyspaces={"new": {}, "tags": {"mode": "cp"}})
        LocalStore(folder, keyspaces={"tags": {}, "logs": {"quota_bytes": "1MB"}}).close()
        with store.client() as client:
            keyspaces = client.hello()["keyspaces"]
    assert sorted(keyspaces) == ["default", "logs", "tags"]
    assert [keyspaces["default"][key] for key in ("mode", "placement", "value_bytes")] == ["cp", "tags", 50_000]
    assert keyspaces["logs"]["quota_bytes"] == 10**6


def test_store_never_stops_a_node_that_a_command_has_started(folder):
    assert count(folder) == 1
    assert run_kvbus("cluster", "up", "--dir", str(folder)).returncode == 0
    pid = node_of(folder).pid
    assert count(folder) == 2
    assert (node_of(folder).pid, node_of(folder).is_running()) == (pid, True)


def test_next_user_restarts_a_node_that_has_crashed(folder):
    with LocalStore(folder) as store, store.client(deadline_ms=20_000, retry_writes=True) as client:
        assert client.incr("count") == 1
        node_of(folder).kill()
        assert count(folder) == 2
        assert client.incr("count") == 3
    assert not node_of(folder).is_running()


def test_failed_start_reports_the_log_and_leaves_the_store_usable(folder):
    assert count(folder) == 1
    config = Path(node_of(folder).config)
    text = config.read_text()
    config.write_text(f"{text}[storage]\nengine = 'none'\n")
    with pytest.raises(KvbusError, match=r"the node has not started: .*engine"):
        LocalStore(folder)
    config.write_text(text)
    assert count(folder) == 2


@pytest.mark.parametrize("name", ["notes.txt", ".hidden", "cluster.json"])
def test_directory_with_other_files_is_refused_and_left_untouched(folder, name):
    folder.mkdir()
    (folder / name).write_text("mine")
    before = folder.stat().st_mtime_ns
    with pytest.raises(ConfigError, match=name):
        LocalStore(folder)
    with pytest.raises(ConfigError, match="is not a directory"):
        LocalStore(folder / name)
    assert ([each.read_text() for each in folder.iterdir()], folder.stat().st_mtime_ns) == (["mine"], before)


def test_invalid_setting_is_refused_before_anything_is_created(folder):
    with pytest.raises(ConfigError, match=r"\[keyspaces.logs\] qouta"):
        LocalStore(folder, keyspaces={"logs": {"qouta": 1}})
    assert not folder.exists()


def test_new_store_is_ignored_by_git_and_may_replace_a_placeholder(folder):
    folder.mkdir()
    (folder / ".gitkeep").touch()
    assert count(folder) == 1
    subprocess.run(["git", "init", "--quiet"], cwd=folder.parent, check=True)
    assert subprocess.check_output(["git", "add", "--dry-run", "."], cwd=folder.parent) == b""
    for path in folder.glob("[!.]*"):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    assert count(folder) == 1


def test_restored_copy_of_a_running_store_is_not_served_by_the_original_node(folder):
    assert count(folder) == 1
    assert run_kvbus("cluster", "up", "--dir", str(folder)).returncode == 0
    saved = shutil.copytree(folder, folder.with_name("saved"))
    assert count(folder) == 2
    shutil.rmtree(folder)
    saved.rename(folder)
    assert count(folder) == 2


def test_node_is_restarted_after_a_crash_but_not_after_a_command(folder):
    with LocalStore(folder) as store, Client.from_url(store.url, key=store.key, retry_writes=True) as client:
        node_of(folder).kill()
        assert client.incr("count", deadline_ms=60_000) == 1
        assert run_kvbus("cluster", "kill", "n1", "--dir", str(folder)).returncode == 0
        store.client().close()
        assert not poll(lambda: node_of(folder).pid, seconds=3, pause_seconds=0.1)


def test_store_does_not_take_the_ports_of_another_one_whose_node_is_restarting(folder):
    with LocalStore(folder) as store, store.client(deadline_ms=60_000, retry_writes=True) as client:
        # The copy prefers the same ports.
        copy = shutil.copytree(folder, folder.with_name("copy"))
        node_of(folder).kill()
        with LocalStore(copy) as other:
            assert other.url != store.url
            assert client.incr("count") == 1


def test_node_that_cannot_restart_gives_the_reason_and_returns_when_it_can(folder):
    with LocalStore(folder) as store, store.client(deadline_ms=60_000, retry_writes=True) as client:
        config = Path(node_of(folder).config)
        text = config.read_text()
        config.write_text(f"{text}[storage]\nengine = 'none'\n")
        node_of(folder).kill()
        with pytest.raises(KvbusError, match=r"the node has not started: .*engine"):
            store.client()
        config.write_text(text)
        assert client.incr("count") == 1


def test_stores_that_are_never_closed_keep_the_node_running_and_share_their_files(folder):
    assert output_of(sys.executable, "-c", CARELESS, str(folder)).split() == ["5", "0"]
    wait_for(lambda: not node_of(folder).is_running(), seconds=30)


def test_store_opens_again_after_a_daemon_has_closed_all_files(folder):
    assert output_of(sys.executable, "-c", DAEMON, str(folder)).split() == ["1", "20", "True"]
    assert not node_of(folder).is_running()


def test_close_stops_the_node_after_a_cell_has_run_several_times(folder):
    for run in range(3):
        store = LocalStore(folder)
        client = store.client()
        assert client.incr("count") == run + 1
    client.close()
    store.close()
    assert not node_of(folder).is_running()


@pytest.mark.parametrize("uses_url", [False, True])
def test_close_leaves_a_dropped_store_open_while_it_may_be_in_use(folder, uses_url, monkeypatch):
    monkeypatch.setattr("kvbus.local.store_folder._unclosed", unclosed := {})
    store = LocalStore(folder)
    with Client.from_url(LocalStore(folder).url, key=store.key) if uses_url else LocalStore(folder).client() as client:
        with pytest.warns(ResourceWarning, match="never closed"):
            store.close()
        assert client.incr("count") == 1
    unclosed.popitem()[1].close()
    assert not node_of(folder).is_running()


def test_close_knows_the_clients_of_a_store_that_was_dropped_in_a_reference_cycle(folder, monkeypatch):
    monkeypatch.setattr("kvbus.local.store_folder._unclosed", unclosed := {})
    cycle = [LocalStore(folder)]
    cycle.append(cycle)
    with cycle[0].client() as client:
        del cycle
        gc.collect()
        with pytest.warns(ResourceWarning, match="never closed"):
            LocalStore(folder).close()
        assert client.incr("count") == 1
    unclosed.popitem()[1].close()


def test_async_client_does_not_wait_for_a_restart(folder):
    async def increment():
        started_at = monotonic()
        async with store.async_client(deadline_ms=60_000, retry_writes=True) as client:
            assert monotonic() - started_at < RESTART_SECONDS
            return await client.incr("count")

    with LocalStore(folder) as store:
        # Without its keeper, only the store itself can restart the node.
        store._folder._keeper.kill()
        node_of(folder).kill()
        assert asyncio.run(increment()) == 1
    assert not node_of(folder).is_running()


def test_later_async_client_gives_the_reason_why_the_node_cannot_restart(folder):
    async def open_clients():
        for _ in range(300):
            async with store.async_client():
                await asyncio.sleep(0.1)

    with LocalStore(folder) as store:
        config = Path(node_of(folder).config)
        config.write_text(f"{config.read_text()}[storage]\nengine = 'none'\n")
        node_of(folder).kill()
        with pytest.raises(KvbusError, match=r"the node has not started: .*engine"):
            asyncio.run(open_clients())


def test_store_whose_node_is_invisible_is_refused_and_left_untouched(folder, monkeypatch):
    monkeypatch.setattr("kvbus.local.store_folder._EXIT_SECONDS", 0)
    with LocalStore(folder):
        listing = (folder / "cluster.json").read_bytes()
        with monkeypatch.context() as other_container:
            other_container.setattr("kvbus.local.folder.is_node", lambda pid, config: False)
            with pytest.raises(ConfigError, match="another container"):
                LocalStore(folder)
        assert ((folder / "cluster.json").read_bytes(), count(folder)) == (listing, 1)


@pytest.mark.parametrize("is_nfs", [False, True])
def test_locks_on_files_use_writable_descriptors_only_where_nfs_requires_them(folder, monkeypatch, is_nfs):
    modes = set()

    def flock(descriptor, operation):
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            mode = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
            if is_nfs and mode == os.O_RDONLY:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            modes.add(mode)
        fcntl.flock(descriptor, operation)

    monkeypatch.setattr("kvbus.local.store_keeper.flock", flock)
    with LocalStore(folder):
        assert count(folder) == 1
    assert modes == {os.O_RDWR if is_nfs else os.O_RDONLY}


def test_node_stops_cleanly_although_the_program_blocks_its_signal(folder):
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    try:
        assert count(folder) == 1
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)
    assert "stopped" in node_of(folder).log.read_text().splitlines()[-1]


def test_serialised_copy_opens_clients_but_closes_nothing(folder):
    with LocalStore(folder) as store:
        descriptors = len(os.listdir("/dev/fd"))
        deepcopy(store).close()
        assert len(os.listdir("/dev/fd")) == descriptors
        with ForkingPickler.loads(ForkingPickler.dumps(store)).client() as client:
            assert client.incr("count") == 1


def test_files_that_root_creates_belong_to_the_owner_of_the_store(folder):
    folder.mkdir()
    with suppress(PermissionError):
        os.chown(folder, 65534, 65534)
    owner = folder.stat().st_uid
    for expected in (1, 2):
        with LocalStore(folder) as store, store.client() as client:
            assert client.incr("count") == expected
            # A container may be killed at this point.
            assert {path.lstat().st_uid for path in folder.rglob("*")} == {owner}
        assert {path.lstat().st_uid for path in folder.rglob("*")} == {owner}


def test_frozen_program_is_refused_unless_the_node_is_running(folder, monkeypatch):
    def freeze():
        monkeypatch.setattr(sys, "frozen", True, raising=False)
        monkeypatch.setattr(sys, "executable", "/bin/false")

    with LocalStore(folder):
        freeze()
        assert count(folder) == 1
    with pytest.raises(ConfigError, match="needs a Python interpreter"):
        LocalStore(folder.with_name("new"))
    assert list(folder.with_name("new").iterdir()) == []


def test_embedded_python_starts_the_interpreter_of_its_installation(monkeypatch):
    expected = Path(sys.executable)
    monkeypatch.setattr(sys, "executable", "/usr/bin/uwsgi")
    monkeypatch.setattr(sys, "orig_argv", [])
    assert expected.samefile(python_executable())


def test_store_that_a_command_has_grown_keeps_all_its_nodes(folder):
    with LocalStore(folder):
        assert run_kvbus("cluster", "add", "--dir", str(folder)).returncode == 0
    assert [node.is_running() for node in ClusterFolder(folder).nodes()] == [True, True]
    assert count(folder) == 1


def test_advice_for_a_changed_setting_works_on_a_closed_store_and_leaves_an_open_one_running(folder):
    assert count(folder) == 1
    keyspaces = {"default": {"value_bytes": 50_000}}
    with pytest.raises(ConfigError, match="value_bytes") as refusal:
        LocalStore(folder, keyspaces=keyspaces)
    script = f'kvbus() {{ {shlex.quote(sys.executable)} -m kvbus "$@"; }}; {str(refusal.value).partition("run: ")[2]}'
    with LocalStore(folder) as store, store.client() as client:
        assert subprocess.run(["sh", "-c", script], capture_output=True, check=False).returncode != 0
        assert client.get("absent").value is None
    subprocess.run(["sh", "-c", script], capture_output=True, check=True)
    assert count(folder, keyspaces=keyspaces) == 2


def test_last_user_waits_until_deleted_values_have_left_the_disk(folder):
    with LocalStore(folder) as store, store.client(deadline_ms=30_000) as client:
        client.put_many({f"page/{number}": os.urandom(10_000) for number in range(800)}, raise_on_error=True)
        client.delete_prefix("page/")
    assert sum(path.stat().st_size for path in folder.rglob("*")) < 4_000_000
