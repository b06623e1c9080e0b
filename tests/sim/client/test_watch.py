"""A watcher receives the latest state of every key, and never receives an older state after a newer one."""

from collections.abc import Mapping
from random import Random
from typing import cast

import pytest

from kvbus.client.api.watch import choose_sources
from kvbus.client.replies import Fields
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.testing.harness.simulated import SimulatedCluster
from tests.sim.support.watchers import Watcher

pytestmark = pytest.mark.tier("nightly")


KEYSPACES = {"default": Keyspace(name="default", mode="ap"), "bank": Keyspace(name="bank", mode="cp")}


def there_is(cluster: SimulatedCluster, keyspace: str) -> dict[bytes, tuple[bytes, ...]]:
    found = cluster.client(keyspace=keyspace).scan(with_values=True)
    return {entry.key: tuple(entry.values) for entry in found}


@pytest.mark.parametrize("keyspace", KEYSPACES)
@pytest.mark.parametrize("seed", range(2))
def test_watcher_reaches_the_final_state_despite_kills_and_network_partitions(keyspace: str, seed: int) -> None:
    cluster, random = SimulatedCluster(3, KEYSPACES, seed=seed), Random(seed)
    watcher = Watcher(cluster, keyspace)
    last: dict[bytes, int] = {}
    for turn in range(40):
        name = random.choice(cluster.names)
        trouble = random.choice(("kill", "cut", "none", "none"))
        if trouble == "kill" and all(map(cluster.is_up, cluster.names)):
            cluster.kill(name)
        client = cluster.client(keyspace=keyspace, deadline_ms=1000)
        cut = cluster.partition(name) if trouble == "cut" else None
        for _ in range(5):
            key = b"k%d" % random.randrange(8)
            try:
                if random.random() < 0.2:
                    client.delete(key)
                else:
                    last[key] = turn
                    client.put(key, b"%d" % turn)
            except ClientError:
                continue
        watcher.step()
        if cut is not None:
            cut.end()
        for each in cluster.names:
            if not cluster.is_up(each) and random.random() < 0.5:
                cluster.start(each)
    for each in cluster.names:
        if not cluster.is_up(each):
            cluster.start(each)
    cluster.wait_converged()
    for _ in range(30):
        watcher.step()
        cluster.sleep(0.1)
    assert watcher.is_fresh
    assert watcher.state == there_is(cluster, keyspace)
    latest: dict[bytes, int] = {}
    for change in watcher.changes:
        if change.values:
            # A newer state may add an older value as a sibling.
            newest = max(map(int, change.values))
            assert newest >= latest.get(change.key, 0), "an older state came after a newer one"
            latest[change.key] = newest


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_watch_reports_only_keys_with_the_prefix_including_their_expiry(keyspace: str) -> None:
    cluster = SimulatedCluster(5, KEYSPACES)
    client = cluster.client(keyspace=keyspace)
    client.put(b"cart/1", b"beer")
    watcher = Watcher(cluster, keyspace, b"cart/", is_initial=False)
    watcher.step()
    assert watcher.changes == []
    client.put(b"cart/2", b"crisps", ttl_ms=3000)
    client.put(b"price/1", b"2")
    watcher.step()
    assert [(change.key, change.value) for change in watcher.changes] == [(b"cart/2", b"crisps")]
    cluster.sleep(4)
    watcher.step()
    watcher.step()
    assert [(change.key, change.value) for change in watcher.changes[1:]] == [(b"cart/2", None)]
    client.delete(b"cart/1")
    watcher.step()
    assert watcher.changes[-1].key == b"cart/1"


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_initial_state_includes_earlier_writes_even_if_the_watched_node_lags(keyspace: str) -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    client = cluster.client(keyspace=keyspace)
    for number in range(20):
        client.put(b"%d/rate" % number, b"10")
        watcher = Watcher(cluster, keyspace, b"%d/" % number)
        watcher.step()
        assert watcher.state == {b"%d/rate" % number: (b"10",)}


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_watcher_switches_away_from_a_node_with_a_full_disk(keyspace: str) -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    watcher = Watcher(cluster, keyspace)
    watcher.step()
    source, *_ = watcher._following
    disk = cluster.world.processes[source.member.name].disk
    disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())
    client, items = cluster.client(keyspace=keyspace), {b"%d" % number: b"x" * 200 for number in range(50)}
    while any(isinstance(each, ClientError) for each in client.put_many(items, raise_on_error=False)):
        continue
    for _ in range(3):
        if source in watcher._following:
            watcher.step()
            cluster.sleep(0.1)
    assert source not in watcher._following
    watcher.step()
    assert watcher.is_fresh
    assert len(watcher.state) == 50


def test_stale_node_does_not_revert_changes_that_were_already_reported() -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    client = cluster.client("n1")
    client.put_many({b"old": b"1", b"kept": b"1"})
    cluster.wait_converged()
    watcher = Watcher(cluster, "default")
    watcher.step()
    cut = cluster.partition("n3")
    client.delete(b"old")
    client.put(b"new", b"1")
    watcher.step()
    delivered = [*watcher.changes]
    assert {(change.key, change.value) for change in delivered[2:]} == {(b"old", None), (b"new", b"1")}
    cluster.kill("n1")
    cluster.kill("n2")
    cut.end()
    for _ in range(5):
        watcher.step()
        cluster.sleep(0.5)
    assert watcher.is_fresh
    assert watcher.changes == delivered
    cluster.client("n3").delete(b"kept")
    cluster.start("n1")
    cluster.start("n2")
    cluster.wait_converged()
    for _ in range(5):
        watcher.step()
        cluster.sleep(0.5)
    assert [(change.key, change.value) for change in watcher.changes[len(delivered) :]] == [(b"kept", None)]


def waiting(keyspace: str) -> tuple[SimulatedCluster, list[Mapping[str, object] | None]]:
    """Return a cluster, and a list that collects the reply to a watch request that waits at n1 for up to a minute."""
    cluster = SimulatedCluster(3, KEYSPACES)
    client, replies = cluster.world.open_plain_client("n1"), list[Mapping[str, object] | None]()
    cluster.sleep(1)
    client.ask({"op": "watch", "ks": keyspace}, replies.append, patience=10)
    cluster.sleep(1)
    request = {"op": "watch", "ks": keyspace, "position": cast("Fields", replies.pop())["position"]}
    client.ask({**request, "deadline_ms": 60_000}, replies.append, patience=60)
    return cluster, replies


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_pending_watch_survives_a_topology_change_that_moves_no_replica(keyspace: str) -> None:
    cluster, replies = waiting(keyspace)
    orders, ordered = cluster.world.open_plain_client("n1"), list[Mapping[str, object] | None]()
    cluster.sleep(1)
    orders.ask({"op": "admin.weigh", "name": "n2", "weight": 2.0}, ordered.append, patience=10)
    cluster.sleep(5)
    assert cast("Fields", ordered[0])["ok"]
    assert replies == []
    cluster.client("n2", keyspace=keyspace).put(b"k", b"1")
    cluster.sleep(1)
    assert cast("Fields", replies[0])["keys"] == [b"k"]


def test_pending_watch_fails_with_no_quorum_on_a_node_without_a_majority() -> None:
    cluster, replies = waiting("bank")
    with cluster.partition("n1"):
        cluster.sleep(10)
    assert cast("Mapping[str, Fields]", replies[0])["error"]["code"] == "no_quorum"


def test_watcher_switches_away_from_a_paused_node() -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    watcher = Watcher(cluster, "default")
    watcher.beat_seconds = 60
    watcher.step()
    source, *_ = watcher._following
    with cluster.pause(source.member.name):
        begun = cluster.now()
        watcher.step()
        assert cluster.now() - begun < 10
        cluster.client("n2").put(b"k", b"1")
        watcher.step()
    assert watcher.state == {b"k": (b"1",)}


def test_moving_replicas_are_watched_only_if_there_is_no_other() -> None:
    nodes = [{"name": f"n{number}", "client": f"tcp://127.0.0.{number}:1", "status": "up"} for number in range(4)]
    topology = {"nodes": nodes, "owners": [[0, 1, 2], [0, 1, 3]], "moving": [[0, 0, 2], [1, None, 0]]}
    assert [source.member.name for source in choose_sources(topology, "default", [0, 1], [])] == ["n1"]
    topology = {"nodes": nodes, "owners": [[0], [0]], "moving": [[0, 0, 2]]}
    assert [source.partitions for source in choose_sources(topology, "default", [0, 1], [])] == [(0, 1)]
