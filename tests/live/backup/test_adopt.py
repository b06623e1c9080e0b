"""Real clusters are restored or copied from disk images, with and without ``kvbus adopt``."""

import os
import shutil
import signal
import threading
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from itertools import count, permutations
from pathlib import Path
from time import monotonic, sleep

import pytest
import redis
import tomli_w

from kvbus import Client, LockLost
from kvbus.config.schema import read_toml
from kvbus.errors import KvbusError
from kvbus.identity.node_file import IdentityFile
from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import readiness
from kvbus.runtime.disk.os_disk import OsDisk
from tests.live.bulk_data import empty_directory, wait_until_filled
from tests.live.local_cluster import local_cluster, run_kvbus, unstarted_cluster
from tests.live.polling import wait_for
from tests.live.processes import children
from tests.live.redis_gateway import redis_gateway

NAMES = ("n1", "n2", "n3")
SPACES = ("default", "bank")
SETTINGS = '[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n[security]\nkeys = "{keys}"\n'
DEADLINE_MS = 20_000
PATIENCE_SECONDS = 90
OPEN_SETTINGS = '[keyspaces.default]\nconflicts = "newest"\n[keyspaces.bank]\nmode = "cp"\n'
GRACE_SECONDS, REBUILD_SECONDS = 15, 60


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


def adopt(nodes, name, token="staging"):
    return run_kvbus("adopt", "--config", nodes.node(name).config, "--token", token)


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
    with unstarted_cluster(tmp_path / "c", settings=OPEN_SETTINGS) as nodes:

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
        wait_for(lambda: "data_lost" in nodes.log("n1"), seconds=PATIENCE_SECONDS)
        accepted = run_kvbus("accept-loss", "--yes", "--connect", nodes.node("n1").client)
        assert accepted.returncode == 0, accepted.stderr
        write(b"last")
        with nodes.client("n2", deadline_ms=DEADLINE_MS) as client:
            for space in SPACES:
                assert client.get(b"kept", keyspace=space).value == b"kept"
        assert nodes.terminate("n3") == 0


class Application:
    """Keeps one client, one gateway connection, a watch in each mode and a lock open."""

    def __init__(self, client, gateway):
        self._client, self._gateway = client, gateway
        self.written, self._watched = [], {}
        for space in SPACES:
            changes = client.watch("step", keyspace=space)
            threading.Thread(target=self._follow, args=(space, changes), daemon=True).start()
        self._lock = client.lock("leader", ttl_ms=5000, timeout_ms=1000, keyspace="bank")
        self._lock.acquire()

    def _follow(self, space, changes):
        for change in changes:
            self._watched[space, change.key] = change.value

    def is_watched(self, key, value):
        return all(self._watched.get((space, key)) == value for space in SPACES)

    def _hold_lock(self):
        if not self._lock.is_held:
            token = self._lock.token
            with suppress(LockLost, RuntimeError):
                self._lock.release()
            lock = self._client.lock("leader", ttl_ms=5000, timeout_ms=1000, keyspace="bank")
            lock.acquire()
            assert lock.token > token
            self._lock = lock

    def assert_works(self, step):
        """Assert that every part works within the grace period."""
        key, errors, started_at = f"step {step}".encode(), [], monotonic()

        def works():
            try:
                for space in SPACES:
                    self._client.put(key, key, keyspace=space)
                self._gateway.set(key + b" gateway", key)
                self._hold_lock()
            except (KvbusError, redis.ResponseError) as error:
                errors.append(error)
                return False
            return True

        wait_for(works, lambda: (step, errors[-1]), seconds=GRACE_SECONDS, pause_seconds=0.2)
        wait_for(lambda: self.is_watched(key, key), step, seconds=GRACE_SECONDS, pause_seconds=0.1)
        assert monotonic() - started_at < GRACE_SECONDS, step
        self.written.append(key)
        return key


def assert_has(nodes, keys):
    for name in nodes.names:
        with nodes.client(name, deadline_ms=DEADLINE_MS) as client:
            for space in SPACES:
                assert [reply.values for reply in client.get_many(keys, keyspace=space)] == [[key] for key in keys]
            assert [reply.value for reply in client.get_many([key + b" gateway" for key in keys])] == keys


def take_images(nodes, folder):
    for name in nodes.names:
        take_image(nodes, name, folder / name)


def restore_and_adopt(nodes, images, token):
    for name in nodes.names:
        shutil.rmtree(nodes.data(name))
        shutil.copytree(images / name, nodes.data(name))
        assert "is adopted" in adopt(nodes, name, token).stdout
        nodes.launch(name)
    await_ready(nodes, nodes.names)


def rebuild(nodes, name):
    nodes.kill(name)
    empty_directory(nodes, name)
    started_at = monotonic()
    nodes.launch(name)
    await_ready(nodes, nodes.names)
    assert monotonic() - started_at < REBUILD_SECONDS


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_application_outlives_a_restore_and_the_faults_that_follow_it(tmp_path):
    with local_cluster(tmp_path / "first" / "cluster", settings=OPEN_SETTINGS, room=1) as nodes:
        folder, expected = str(nodes.folder), ClusterFolder(nodes.folder).member_ids()
        with (
            Client(nodes.addresses, deadline_ms=2000, expected=expected) as client,
            redis_gateway(nodes.addresses) as gateway,
            gateway.client(single_connection_client=True) as connection,
        ):
            application = Application(client, connection)
            nodes.command("add")
            wait_until_filled(nodes, "n4")
            application.assert_works("growth")
            take_images(nodes, tmp_path / "monday")
            for keyspace in ("a", "b", "c"):
                assert run_kvbus("keyspace", "add", keyspace, "--dir", folder).returncode == 0
            undone = application.assert_works("undone")
            application.written.remove(undone)
            for name in nodes.names:
                nodes.kill(name)
            restore_and_adopt(nodes, tmp_path / "monday", "monday")
            application.assert_works("restore")
            wait_for(lambda: application.is_watched(undone, None), seconds=GRACE_SECONDS)

            assert run_kvbus("fault", "hang", "n1", "--seconds", "600", "--dir", folder).returncode == 0
            application.assert_works("hang")
            nodes.signal("n1", signal.SIGCONT)
            await_ready(nodes, nodes.names)
            rebuild(nodes, "n2")
            application.assert_works("rebuild")
            assert_has(nodes, application.written)

            take_images(nodes, tmp_path / "tuesday")
            with unstarted_cluster(tmp_path / "second" / "cluster", nodes=4, settings=OPEN_SETTINGS) as moved:
                restore_and_adopt(moved, tmp_path / "tuesday", "tuesday")
                rebuild(moved, "n3")
                assert_has(moved, application.written)
                later = application.assert_works("second adoption")
                with moved.client("n1") as reader:
                    assert reader.get(later).values == []
            assert_has(nodes, application.written)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_members_change_to_host_names_one_at_a_time(tmp_path):
    with local_cluster(tmp_path, settings=OPEN_SETTINGS) as nodes:
        assert run_kvbus("keyspace", "add", "other", "--dir", str(tmp_path)).returncode == 0
        for name in NAMES:
            nodes.stop(name)
            path = Path(nodes.node(name).config)
            settings = read_toml(path)
            for member in settings["cluster"]["initial_members"]:
                member |= {key: member[key].replace("127.0.0.1", "localhost") for key in ("client", "peer", "gossip")}
            path.write_text(tomli_w.dumps(settings), encoding="utf-8")
            nodes.launch(name)
            await_ready(nodes)
        with nodes.client("n1") as client:
            assert all("localhost" in each["client"] for each in client.topology()["nodes"])
