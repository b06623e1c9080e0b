"""Real clusters are restored or copied from disk images, with and without ``kvbus adopt``."""

import os
import shutil
import signal
import threading
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import count, permutations
from time import sleep

import pytest

from kvbus import Client
from kvbus.errors import KvbusError
from kvbus.local.launch import readiness
from kvbus.node.identity import IdentityFile
from kvbus.runtime.disk.os_disk import OsDisk
from tests.live.local_cluster import run_kvbus, unstarted_cluster
from tests.live.polling import wait_for
from tests.live.processes import children

NAMES = ("n1", "n2", "n3")
SPACES = ("default", "bank")
SETTINGS = '[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n[security]\nkeys = "{keys}"\n'
DEADLINE_MS = 20_000
PATIENCE_SECONDS = 90


class Load:
    """Writes new keys in both modes and takes a lock, again and again."""

    def __init__(self):
        self.keys, self.tokens, self.errors = [], [], []
        self._stop = threading.Event()

    def _run(self, addresses):
        with Client(addresses, deadline_ms=DEADLINE_MS) as client:
            for number in count():
                try:
                    for space in SPACES:
                        client.put(key := b"%d" % number, key, keyspace=space)
                    self.keys.append(key)
                    with client.lock("leader", ttl_ms=DEADLINE_MS, keyspace="bank") as lock:
                        self.tokens.append(lock.token)
                except KvbusError as error:
                    self.errors.append(error)
                if self._stop.wait(0.1):
                    return

    @contextmanager
    def running(self, addresses):
        thread = threading.Thread(target=self._run, args=(addresses,))
        thread.start()
        try:
            yield
        finally:
            self._stop.set()
            thread.join()


def take_image(nodes, name, target):
    """Copy a running node's directory at one instant, as a disk snapshot does."""
    pids = [nodes.pid(name), *children(nodes.pid(name))]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        sleep(0.05)
        shutil.copytree(nodes.data(name), target)
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def await_ready(nodes, names=NAMES):
    def states():
        return [readiness(nodes.node(name).http) for name in names]

    wait_for(lambda: all(each.get("ready") for each in states()), states, seconds=PATIENCE_SECONDS, pause_seconds=0.2)


def adopt(nodes, name):
    return run_kvbus("adopt", "--config", nodes.node(name).config, "--token", "staging")


def start_copy(copy, images, order, apart_seconds):
    for name in order:
        shutil.copytree(images / name, copy.data(name), dirs_exist_ok=True)
    copy.launch(order[0])
    assert copy.exit_code(order[0]) != 0
    assert "kvbus adopt" in copy.log(order[0])
    for name in order:
        assert "is adopted" in adopt(copy, name).stdout
    assert "nothing changed" in adopt(copy, order[0]).stdout
    for name in order:
        copy.launch(name)
        sleep(0 if name == order[-1] else apart_seconds)
    await_ready(copy)
    assert "used by another process" in adopt(copy, order[0]).stderr


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("image_seconds", "start_seconds", "orders"),
    [
        pytest.param(3, 2, [NAMES], id="one order", marks=pytest.mark.slow),
        pytest.param(60, 10, list(permutations(NAMES)), id="all orders", marks=pytest.mark.long),
    ],
)
def test_adopted_copy_has_all_earlier_writes_and_leaves_the_original_alone(
    tmp_path, monkeypatch, image_seconds, start_seconds, orders
):
    assert run_kvbus("keygen", "--keys", str(tmp_path / "keys")).returncode == 0
    monkeypatch.setenv("KVBUS_KEY", str(tmp_path / "keys" / "admin.key"))
    settings, load = SETTINGS.format(keys=tmp_path / "keys"), Load()
    with unstarted_cluster(tmp_path / "cluster", settings=settings) as original:
        original.start_within(dict.fromkeys(NAMES, ()))
        await_ready(original)
        # The data directories record the addresses from the first change on.
        assert run_kvbus("keyspace", "add", "other", "--connect", original.addresses[0]).returncode == 0
        pids = [original.pid(name) for name in NAMES]
        with load.running(original.addresses):
            wait_for(lambda: len(load.keys) >= 20, lambda: load.errors, seconds=PATIENCE_SECONDS)
            keys = list(load.keys)
            for name in NAMES:
                take_image(original, name, tmp_path / "images" / name)
                sleep(0 if name == NAMES[-1] else image_seconds)
            for order in orders:
                with unstarted_cluster(tmp_path / "-".join(order) / "cluster", settings=settings) as copy:
                    start_copy(copy, tmp_path / "images", order, start_seconds)
                    with Client(copy.addresses, deadline_ms=DEADLINE_MS) as client:
                        for space in SPACES:
                            assert [reply.value for reply in client.get_many(keys, keyspace=space)] == keys
                        # An image may hold the lock, which then expires first.
                        with client.lock("leader", ttl_ms=DEADLINE_MS, keyspace="bank") as lock:
                            assert lock.token > max(load.tokens)
                    assert not any("link_refused" in original.log(name) for name in NAMES)
        assert load.errors == []
        original.assert_unharmed(pids)


def roll_back(nodes, name, image):
    """Restore a directory so that it does not look like a copy, as a disk snapshot does."""
    shutil.rmtree(nodes.data(name))
    shutil.copytree(image, nodes.data(name))
    with closing(OsDisk(nodes.data(name))) as disk:
        file = IdentityFile(disk, name)
        file.save(replace(file.read(), stamp=disk.stamp()))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_majority_serves_while_a_diverged_node_stays_apart(tmp_path):
    with unstarted_cluster(tmp_path / "c", settings='[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n') as nodes:

        def write(key):
            with nodes.client("n1", deadline_ms=DEADLINE_MS) as client:
                for space in SPACES:
                    client.put_many({key: key, b"latest": key}, keyspace=space, raise_on_error=True)

        def run(names, key):
            for name in names:
                nodes.launch(name)
            await_ready(nodes, names)
            write(key)

        for key in (b"kept", b"lost"):
            run(NAMES, key)
            for name in NAMES:
                nodes.terminate(name)
                shutil.copytree(nodes.data(name), tmp_path / key.decode() / name)
        for name in NAMES[:2]:
            roll_back(nodes, name, tmp_path / "kept" / name)
        run(NAMES[:2], b"new")
        nodes.launch("n3")

        def reason():
            return readiness(nodes.node("n3").http).get("reasons", {}).get("not_accepted", "")

        wait_for(lambda: "Keep its data directory" in reason(), lambda: nodes.log("n3"), seconds=PATIENCE_SECONDS)
        await_ready(nodes, NAMES[:2])
        write(b"last")
        with nodes.client("n2", deadline_ms=DEADLINE_MS) as client:
            for space in SPACES:
                assert client.get(b"kept", keyspace=space).value == b"kept"
        assert nodes.terminate("n3") == 0
