"""All owners of some partitions start on empty directories, in a secured cluster of six nodes under load."""

import json
import shlex
import threading
from contextlib import contextmanager
from itertools import count
from time import monotonic, sleep

import pytest

from kvbus import Client
from kvbus.errors import KvbusError, NoQuorum
from kvbus.identity.handshake import INCARNATION_SECONDS
from kvbus.local.launch import readiness
from tests.live.backups import BANK, contents, fill, partitions
from tests.live.cluster_commands import kvbus, run_on
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SPACES = ("default", "bank")
LOCKS = [f"lock{number}" for number in range(24)]
PATIENCE_SECONDS = 90


class Load:
    """Writes new keys in both modes and takes locks. It records the acknowledged writes and the fencing tokens."""

    def __init__(self):
        self.written = {space: {} for space in SPACES}
        self.tokens = []
        self._stop = threading.Event()

    def _run(self, addresses):
        with Client(addresses, deadline_ms=2000) as client:
            for number in count():
                key, space = b"load%d" % number, SPACES[number % 2]
                try:
                    if not client.put(key, key, keyspace=space).degraded:
                        self.written[space][key] = [key]
                    with client.lock(f"load-lock{number}", ttl_ms=5000, keyspace="bank", timeout_ms=2000) as lock:
                        self.tokens.append(lock.token)
                except KvbusError:
                    pass
                if self._stop.wait(0.02):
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


class Incident:
    """A filled cluster with one backup, whose ``owners`` have all replicas of some partitions."""

    def __init__(self, nodes, location):
        self.nodes, self.location, self.load = nodes, location, Load()
        self._started_at = monotonic()
        self.filled = {space: fill(nodes, space, 400) for space in SPACES}
        with Client(nodes.addresses) as client:
            topology = client.topology()
        self.owners = sorted(topology["nodes"][index]["name"] for index in topology["owners"][0])
        self.first_backup = self.back_up()["name"]

    def back_up(self, code=0):
        return json.loads(run_on(self.nodes, "backup", self.location, "--keep", 1, "-o", "json", code=code).stdout)

    def backups(self):
        return [
            each["name"] for each in json.loads(run_kvbus("backups", self.location, "-o", "json").stdout)["backups"]
        ]

    def tokens(self):
        tokens = []
        with Client(self.nodes.addresses, keyspace="bank", deadline_ms=20_000) as client:
            for name in LOCKS:
                with client.lock(name, ttl_ms=20_000) as lock:
                    tokens.append(lock.token)
        return tokens

    def _wait_for_restart(self):
        """Peers accept another directory only some time after the node's previous start."""
        sleep(max(0, self._started_at + 2 * INCARNATION_SECONDS - monotonic()))

    def _wait_until_ready(self, names):
        def states():
            return [readiness(self.nodes.node(name).http) for name in names]

        wait_for(
            lambda: all(each.get("ready") for each in states()), states, seconds=PATIENCE_SECONDS, pause_seconds=0.5
        )

    def wait_for_check(self, is_expected):
        def check():
            return run_kvbus("check", "--dir", str(self.nodes.folder))

        wait_for(lambda: is_expected(check()), lambda: check().stdout, seconds=PATIENCE_SECONDS, pause_seconds=1)

    def start_without_volumes(self):
        self._wait_for_restart()
        for name in self.owners:
            self.nodes.kill(name)
        for name in self.owners:
            self.nodes.data(name).rename(self.nodes.data(name).with_name("volume"))
            self.nodes.data(name).mkdir()
            self.nodes.launch(name)
        self._started_at = monotonic()
        self._wait_until_ready(self.nodes.names)
        self.wait_for_check(lambda done: "are refused" in done.stdout and "read as missing" in done.stdout)

    def mount_volumes(self):
        self._wait_for_restart()
        for name in self.owners:
            self.nodes.terminate(name)
            self.nodes.data(name).rename(self.nodes.data(name).with_name("interim"))
            self.nodes.data(name).with_name("volume").rename(self.nodes.data(name))
            self.nodes.launch(name)
            self._wait_until_ready([name])

    def assert_loss_is_reported(self):
        with Client(self.nodes.addresses, keyspace="bank", deadline_ms=10_000) as client:
            replies = dict(
                zip(self.filled["bank"], client.get_many(self.filled["bank"], raise_on_error=False), strict=True)
            )
        errors = [each for each in replies.values() if isinstance(each, KvbusError)]
        assert {(type(each), each.details.get("cause")) for each in errors} == {(NoQuorum, "data_lost")}
        served = {key: each.values for key, each in replies.items() if not isinstance(each, KvbusError)}
        assert served
        assert served.items() <= self.filled["bank"].items()
        report = kvbus(self.nodes, "check", code=1)
        assert report.startswith("data is lost: about ")
        assert f"because {', '.join(self.owners)} started without their data" in report
        assert "data is lost" in kvbus(self.nodes, "status")
        assert self.nodes.metric(self.owners[0], "kvbus_lost_partitions") > 0
        backup = self.back_up(code=1)
        assert (backup["degraded"], backup["deleted"]) == (True, [])
        assert all(0 in each["missing_partitions"] and each["keys"] for each in backup["keyspaces"].values())
        assert self.backups() == [self.first_backup, backup["name"]]


@pytest.fixture
def incident(tmp_path, monkeypatch):
    with local_cluster(tmp_path / "kv", nodes=6, settings=partitions(16) + BANK, secure=True) as nodes:
        monkeypatch.setenv("KVBUS_KEY", str(nodes.folder / "keys" / "admin.key"))
        yield Incident(nodes, str(tmp_path / "backups"))


def test_every_acknowledged_write_is_read_once_the_volumes_are_back(incident):
    with incident.load.running(incident.nodes.addresses):
        incident.start_without_volumes()
        incident.assert_loss_is_reported()
        incident.mount_volumes()
        incident.wait_for_check(lambda done: f"have data again: {', '.join(incident.owners)} (" in done.stdout)
        accepted = json.loads(run_on(incident.nodes, "accept-loss", "--yes", "-o", "json").stdout)
        assert (accepted["members_with_data_again"], accepted["restore"]) == (incident.owners, None)
    incident.wait_for_check(lambda done: done.returncode == 0)
    for space in SPACES:
        assert incident.load.written[space]
        expected, stored = incident.filled[space] | incident.load.written[space], contents(incident.nodes, space)
        assert [key for key in expected if stored.get(key) != expected[key]] == []


def test_accepted_loss_is_refilled_from_the_backup_with_higher_fencing_tokens(incident):
    nodes, earlier_tokens = incident.nodes, incident.tokens()
    with incident.load.running(nodes.addresses):
        incident.start_without_volumes()
        incident.assert_loss_is_reported()
    assert "add --yes" in kvbus(nodes, "accept-loss", code=1)
    accepted = json.loads(run_on(nodes, "accept-loss", "--yes", "-o", "json").stdout)
    assert (accepted["members"], sorted(accepted["lost"])) == (incident.owners, sorted(SPACES))
    tokens = incident.tokens()
    assert min(tokens) > max(earlier_tokens + incident.load.tokens)
    incident.wait_for_check(lambda done: done.returncode == 0)
    # A scheduled backup may run before the restore.
    backup = incident.back_up()
    assert incident.backups() == [incident.first_backup, backup["name"]]
    hint = f"{incident.first_backup} is the last complete backup"
    assert hint in run_kvbus("backups", incident.location).stderr
    assert hint in kvbus(nodes, "restore", incident.location, "--if-absent")
    placeholders = {"LOCATION": incident.location, "BACKUP": incident.first_backup}
    for command in accepted["restore"].split(" && "):
        kvbus(nodes, *(placeholders.get(word, word) for word in shlex.split(command)[1:]))
    for space in SPACES:
        assert contents(nodes, space, b"key") == incident.filled[space]
    # A restore in place leaves the revisions alone, so each lock continues with its own Raft group.
    assert all(later > earlier for later, earlier in zip(incident.tokens(), tokens, strict=True))
    assert kvbus(nodes, "accept-loss") == "no data is lost, so nothing was changed\n"
