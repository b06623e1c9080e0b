"""Secured clusters: authentication, authorization, error messages and key rotation under load."""

import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from shutil import copyfile
from threading import Event, Thread
from time import monotonic, sleep

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError, Unauthorized
from kvbus.local.temporary import TemporaryCluster
from kvbus.security import new_keys
from kvbus.security.key_files import client_key
from tests.live import polling
from tests.live.local_cluster import run_kvbus

SOON_SECONDS = 2.0
PATIENCE_SECONDS = 15.0
wait_for = partial(polling.wait_for, seconds=PATIENCE_SECONDS, pause_seconds=0.02)


@pytest.fixture(scope="module")
def locked() -> Iterator[TemporaryCluster]:
    """Run a secured three-node cluster with a client for each role."""
    with TemporaryCluster(3, secure=True) as running:
        keys = running.folder / "keys"
        new_keys.add_client(keys, "reader", "read", [])
        new_keys.add_client(keys, "till", "write", ["cart"])
        wait_for(lambda: all_logged(running, '"till"'))
        yield running


def logged(cluster: TemporaryCluster, words: str) -> list[str]:
    """Return the nodes whose log contains ``words``."""
    return [name for name, node in cluster.nodes.items() if words in node.log.read_text(encoding="utf-8")]


def all_logged(cluster: TemporaryCluster, words: str) -> bool:
    return len(logged(cluster, words)) == len(cluster.nodes)


def refused(cluster: TemporaryCluster, port: str, reason: str) -> float:
    """Return the number of connections that all nodes have refused for ``reason``."""
    sample = f'kvbus_refused_connections_total{{port="{port}",reason="{reason}"}} '
    count = 0.0
    for node in cluster.nodes.values():
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{node.http}/metrics") as page:
            found = [line for line in page.read().decode().splitlines() if line.startswith(sample)]
            count += sum(float(line.removeprefix(sample)) for line in found)
    return count


def told_and_counted(
    cluster: TemporaryCluster, cause: tuple[str, str], where: list[str], key: str, message: str
) -> bool:
    """Attempt a write without valid credentials. Return whether the failure was definite and was counted."""
    with Client(where, key=key, deadline_ms=20_000) as client, pytest.raises(Unauthorized, match=message) as caught:
        client.put(b"auth/x", b"1")
    return caught.value.definite and refused(cluster, *cause) > 0


def another_clusters_key(cluster: TemporaryCluster, tmp_path: Path, *, names_this_one: bool) -> str:
    new_keys.make_cluster(tmp_path / "other")
    path = tmp_path / "other" / "admin.key"
    if names_this_one:
        theirs, ours = (client_key(Path(each)).servers[0].decode() for each in (path, cluster.key))
        path.write_text(path.read_text().replace(theirs, ours))
    return str(path)


def test_invalid_credentials_are_rejected_counted_and_logged(locked: TemporaryCluster, tmp_path: Path) -> None:
    addresses = [node.client for node in locked.nodes.values()]
    peers = [node.peer for node in locked.nodes.values()]
    unknown = another_clusters_key(locked, tmp_path / "a", names_this_one=True)
    foreign = another_clusters_key(locked, tmp_path / "b", names_this_one=False)
    for key, where, port, reason, message in (
        ("", addresses, "client", "no key", "the cluster requires credentials"),
        (unknown, addresses, "client", "unknown key", "the node does not know this client's key"),
        (foreign, addresses, "client", "wrong server key", "the cluster's key does not match"),
        (locked.key, peers, "peer", "unknown key", "the node does not know this client's key"),
    ):
        # The node may not notice a connection that the client closes first.
        wait_for(partial(told_and_counted, locked, (port, reason), where, key, message))
        wait_for(partial(logged, locked, f'"port": "{port}", "reason": "{reason}"'))
    with locked.cluster_client() as client:
        assert client.get(b"auth/x").values == []


def test_client_with_credentials_reports_an_unsecured_cluster(locked: TemporaryCluster) -> None:
    refusal = pytest.raises(Unauthorized, match="the cluster is not secured")
    with TemporaryCluster(1) as plain, Client(plain.nodes["n1"].client, key=locked.key) as client, refusal:
        client.get(b"k")


def test_role_and_keyspaces_restrict_a_client(locked: TemporaryCluster) -> None:
    address, keys = locked.nodes["n1"].client, locked.folder / "keys"
    with Client(address, key=keys / "reader.key") as reader:
        assert reader.get(b"auth/role").values == []
        with pytest.raises(Unauthorized, match="reader has the role read, and put needs write"):
            reader.put(b"auth/role", b"1")
        with pytest.raises(Unauthorized, match=r"admin\.leave needs admin"):
            reader.admin("leave", {"name": "n2"})
    with Client(address, key=keys / "till.key") as till, pytest.raises(Unauthorized, match="till may use cart"):
        till.put(b"auth/role", b"1")
    with locked.client("n1") as admin:
        admin.admin("flush", {})
    wait_for(lambda: '"client": "admin", "op": "admin.flush"' in locked.nodes["n1"].log.read_text())


def test_revoked_key_is_rejected_promptly(locked: TemporaryCluster) -> None:
    keys = locked.folder / "keys"
    path = new_keys.add_client(keys, "guest", "write", [])
    before = (keys / "clients.toml").read_text()
    wait_for(lambda: all_logged(locked, '"guest"'))
    with Client([node.client for node in locked.nodes.values()], key=path) as guest:
        guest.put(b"auth/guest", b"1")
        (keys / "clients.toml").write_text(before[: before.index("\n[guest]")])
        withdrawn_at = monotonic()
        with pytest.raises(Unauthorized, match=r"does not know|withdrawn"):
            wait_for(lambda: not guest.put(b"auth/guest", b"2"))
        assert monotonic() - withdrawn_at < SOON_SECONDS
    refusal = pytest.raises(Unauthorized, match=r"does not know|withdrawn")
    with Client(locked.nodes["n1"].client, key=path) as guest, refusal:
        wait_for(lambda: not guest.get(b"auth/guest"))


def test_invalid_clients_file_is_ignored_and_reported(locked: TemporaryCluster) -> None:
    clients = locked.folder / "keys" / "clients.toml"
    before = clients.read_text()
    command = "--key", str(clients.with_name("admin.key")), "check", "--connect", locked.nodes["n1"].client
    try:
        clients.write_text("[admin\n")
        wait_for(lambda: all_logged(locked, '"keys_not_read"'))
        with locked.cluster_client() as client:
            client.put(b"auth/broken", b"1")
        check = run_kvbus(*command)
        assert (check.returncode, check.stdout.count("cannot read its clients.toml")) == (1, len(locked.nodes))
    finally:
        clients.write_text(before)
    wait_for(lambda: run_kvbus(*command).returncode == 0)


class Load:
    """A background workload that writes and reads through one client and records every error."""

    def __init__(self, addresses: list[str], key: str) -> None:
        self.count, self.errors = 0, list[str]()
        self._addresses, self._key, self._is_over = addresses, key, Event()
        self._thread = Thread(target=self._run)

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self) -> None:
        with Client(self._addresses, key=self._key, deadline_ms=20_000) as client:
            while not self._is_over.is_set():
                self.count += 1
                value = b"%d" % self.count
                try:
                    client.put(b"load/%d" % (self.count % 50), value)
                    assert value in client.get(b"load/%d" % (self.count % 50)).values
                except ClientError as error:
                    self.errors.append(repr(error))


@pytest.mark.long
def test_key_rotation_under_load_fails_no_operation(tmp_path: Path) -> None:
    with TemporaryCluster(3, secure=True) as cluster:
        keys, own = cluster.folder / "keys", tmp_path / "admin.key"
        # The application has its own copy of the credentials file, which is overwritten during the rotation.
        copyfile(keys / "admin.key", own)
        own.chmod(0o600)
        with Load([node.client for node in cluster.nodes.values()], str(own)) as load:
            new_keys.replace_client_key(keys, "admin")
            sleep(SOON_SECONDS)
            copyfile(keys / "admin.key", own)
            new_keys.drop_old_client_keys(keys, "admin")
            sleep(SOON_SECONDS)
            new_keys.replace_cluster_key(keys)
            copyfile(keys / "admin.key", own)
            sleep(SOON_SECONDS)
            for name in cluster.nodes:
                assert cluster.nodes[name].stop()
                cluster.start(name)
                assert [refused(cluster, port, "wrong server key") for port in ("peer", "gossip")] == [0, 0]
            new_keys.drop_old_cluster_keys(keys)
            copyfile(keys / "admin.key", own)
            sleep(SOON_SECONDS)
        assert load.errors == []
        assert load.count > 100


def test_node_joins_a_secured_cluster(locked: TemporaryCluster) -> None:
    name = locked.add()
    with locked.client(name) as client:
        client.put(b"auth/joined", b"1")
