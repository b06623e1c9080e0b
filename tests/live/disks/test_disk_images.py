"""Real nodes whose file systems are rolled back to images, as a snapshot of a virtual machine would be."""

import subprocess
from collections import Counter
from contextlib import contextmanager
from itertools import count
from threading import Event, Thread
from time import monotonic, sleep

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError
from kvbus.identity.handshake import INCARNATION_SECONDS
from kvbus.local.launch import readiness
from kvbus.ports.disk import NEW_CLUSTER_NAME
from tests.live.local_cluster import run_kvbus, unstarted_cluster
from tests.live.polling import wait_for
from tests.live.private_mounts import PrivateMounts, make_image, need_images

KEYSPACES = ("default", "ledger")
_SETTINGS = '[cluster]\npartitions = 4\nraft_groups = 2\n[keyspaces.ledger]\nmode = "cp"\n'
_IMAGE_BYTES = 256 << 20
_HOT_KEYS = 50


class Machines:
    """Three nodes, each with its own ext4 file system."""

    def __init__(self, nodes, mounts, folder):
        self.nodes, self._mounts, self._folder, self._numbers = nodes, mounts, folder, count()
        for name in nodes.names:
            make_image(self._disk(name), _IMAGE_BYTES)
            nodes.data(name).mkdir(parents=True, exist_ok=True)
            self.format(name)
            (mounts.view(nodes.data(name)) / NEW_CLUSTER_NAME).touch()
        nodes.start_within(dict.fromkeys(nodes.names, mounts.within))

    def _disk(self, name):
        return self._folder / f"{name}.disk"

    def format(self, name):
        self._mounts.mount_image(self._disk(name), self.nodes.data(name))
        (self._mounts.view(self.nodes.data(name)) / "lost+found").rmdir()

    def wipe(self, name):
        self._power_off(name)
        make_image(self._disk(name), _IMAGE_BYTES)
        self.format(name)

    def launch(self, name):
        self.nodes.launch(name, self._mounts.within)

    def take_image(self, name):
        image, folder = self._folder / f"{next(self._numbers)}.image", str(self.nodes.data(name))
        self._mounts.run("fsfreeze", "--freeze", folder)
        try:
            subprocess.run(["cp", "--sparse=always", self._disk(name), image], check=True)
        finally:
            self._mounts.run("fsfreeze", "--unfreeze", folder)
        return image

    def _power_off(self, name):
        self.nodes.kill(name)
        self._mounts.unmount(self.nodes.data(name))

    def restore(self, name, image):
        self._power_off(name)
        image.replace(self._disk(name))
        self._mounts.mount_image(self._disk(name), self.nodes.data(name))

    def wait_until_ready(self, *names):
        def states():
            return {name: readiness(self.nodes.node(name).http) or {} for name in names or self.nodes.names}

        wait_for(lambda: all(each.get("ready") for each in states().values()), lambda: str(states()), seconds=60)


@pytest.fixture
def machines(tmp_path):
    need_images()
    with PrivateMounts() as mounts, unstarted_cluster(tmp_path / "cluster", settings=_SETTINGS) as nodes:
        yield Machines(nodes, mounts, tmp_path)


@contextmanager
def load(nodes):
    """Write through each node in both modes. Yield the acknowledged writes as (time, keyspace, key, number)."""
    acknowledged, done = [], Event()

    def write(name, keyspace):
        with nodes.client(name, keyspace=keyspace, deadline_ms=1000) as client:
            for number in count():
                if done.wait(0.01):
                    return
                # Every second write replaces a value, which a reused version number would lose.
                key = b"%b %d" % (name.encode(), number if number % 2 else number % _HOT_KEYS)
                try:
                    if not client.put(key, b"%d" % number).degraded:
                        acknowledged.append((monotonic(), keyspace, key, number))
                except ClientError:
                    pass

    threads = [Thread(target=write, args=(name, keyspace)) for name in nodes.names for keyspace in KEYSPACES]
    for thread in threads:
        thread.start()
    try:
        yield acknowledged
    finally:
        done.set()
        for thread in threads:
            thread.join()


def assert_kept(nodes, acknowledged):
    assert Counter(keyspace for _, keyspace, _, _ in acknowledged).keys() == set(KEYSPACES)
    with Client(",".join(nodes.addresses), deadline_ms=20_000) as client:
        for keyspace in KEYSPACES:
            newest = {key: number for _, each, key, number in acknowledged if each == keyspace}
            replies = client.get_many(list(newest), keyspace=keyspace, raise_on_error=True)
            stored = {key: max(map(int, reply.values), default=-1) for key, reply in zip(newest, replies, strict=True)}
            assert not [key for key, number in newest.items() if stored[key] < number]


@pytest.mark.parametrize("state", ["running", "stopped"])
def test_rolled_back_node_is_rebuilt_and_no_write_is_lost(machines, state):
    nodes = machines.nodes
    with load(nodes) as acknowledged:
        sleep(2)
        if state == "stopped":
            assert nodes.terminate("n1") == 0
        image = machines.take_image("n1")
        if state == "stopped":
            machines.launch("n1")
            machines.wait_until_ready()
        sleep(3)
        machines.restore("n1", image)
        machines.launch("n1")
        wait_for(lambda: '"rolled_back"' in nodes.log("n1"), lambda: nodes.log("n1")[-3000:], seconds=30)
        machines.wait_until_ready()
        sleep(2)
    assert_kept(nodes, acknowledged)
    assert '"fatal"' not in nodes.log("n1")
    assert nodes.terminate("n1") == 0


def test_cluster_starts_from_images_that_were_taken_seconds_apart(machines):
    nodes, images = machines.nodes, {}
    with load(nodes) as acknowledged:
        sleep(2)
        oldest_at = monotonic()
        for name in nodes.names:
            images[name] = machines.take_image(name)
            sleep(3)
    for name, image in images.items():
        machines.restore(name, image)
    for name in nodes.names:
        machines.launch(name)
    wait_for(lambda: '"rolled_back"' in nodes.log("n1"), lambda: nodes.log("n1")[-3000:], seconds=30)
    machines.wait_until_ready()
    # Two of the images lack writes that the third has seen, and the nodes were not adopted.
    assert run_kvbus("accept-loss", "--yes", "--dir", str(nodes.folder)).returncode == 0
    assert_kept(nodes, [each for each in acknowledged if each[0] < oldest_at])


def test_manual_saves_the_data_of_a_diverged_node(machines, tmp_path):
    nodes, place, started_at = machines.nodes, ("--dir", str(machines.nodes.folder)), monotonic()

    def put(name, keys):
        with nodes.client(name, keyspace="ledger", deadline_ms=15_000) as client:
            for key in keys:
                client.put(key, b"paid")

    # n3 stops first, so that it has not seen n1 beyond the image.
    nodes.terminate("n3")
    image = machines.take_image("n1")
    put("n1", lost := [b"lost %d" % number for number in range(20)])
    nodes.terminate("n2")
    machines.restore("n1", image)
    machines.launch("n1")
    machines.launch("n3")
    machines.wait_until_ready("n1", "n3")
    put("n3", [b"new %d" % number for number in range(60)])
    machines.launch("n2")
    wait_for(lambda: '"not_accepted"' in nodes.log("n2"), lambda: nodes.log("n2")[-3000:], seconds=30)
    assert "Keep its data directory" in nodes.log("n2")
    saved = str(tmp_path / "saved")
    backup = run_kvbus("backup", saved, "--cl", "one", "--node", "n2", *place)
    assert "keys of default, ledger" in backup.stdout, backup.stderr
    machines.wipe("n2")
    # Each of the three earlier starts of n2 has used the incarnation of one interval.
    sleep(max(0, started_at + 3 * INCARNATION_SECONDS - monotonic()))
    machines.launch("n2")
    machines.wait_until_ready()
    assert run_kvbus("accept-loss", "--yes", *place).returncode == 0
    restore = run_kvbus("restore", saved, "--if-absent", *place)
    assert restore.returncode == 0, restore.stderr
    with nodes.client("n2", keyspace="ledger") as client:
        assert [reply.values for reply in client.get_many([*lost, b"new 0"])] == [[b"paid"]] * 21
