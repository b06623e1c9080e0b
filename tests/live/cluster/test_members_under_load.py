"""Nodes join, leave, are replaced and are force-removed, without failed operations or data loss under load."""

import re
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from math import inf
from pathlib import Path
from threading import Event, Thread
from time import monotonic, sleep
from typing import Any, cast

import pytest
import tomli_w

from kvbus import Client
from kvbus.errors import KvbusError, RequestTimeout
from kvbus.local.folder import ClusterFolder, planned_node
from kvbus.local.launch import readiness
from tests.live.command_server import CommandServer
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus
from tests.live.polling import poll, wait_for
from tests.live.wire_socket import code_of

THREADS, KEYS = 3, 3000
BETWEEN_STARTS_SECONDS = 16.0


class Load:
    """Clients that write increasing numbers and read them back. ``written`` holds the last acknowledged ones."""

    def __init__(self, addresses: list[str]) -> None:
        self.written: dict[bytes, int] = {}
        self.failed: list[str] = []
        self._kill_started_at = self._kill_ended_at = inf
        self._is_over = Event()
        self._threads = [Thread(target=self._write, args=(addresses, number)) for number in range(THREADS)]
        for thread in self._threads:
            thread.start()

    def _write(self, addresses: list[str], thread: int) -> None:
        number = generation = 0
        with Client(addresses) as client:
            while not self._is_over.wait(0.005):
                number += 1
                key, sent_at = b"%d-%d-%d" % (thread, generation, number % 40), monotonic()
                try:
                    client.put(key, b"%d" % number)
                    self.written[key] = number
                    assert client.get(key).values == [b"%d" % number]
                except (KvbusError, AssertionError) as error:
                    overlaps_kill = sent_at <= self._kill_ended_at and self._kill_started_at <= monotonic()
                    if overlaps_kill and isinstance(error, RequestTimeout) and self.written.get(key) != number:
                        # The put may still take effect, so the client continues with other keys.
                        self.written.pop(key, None)
                        generation += 1
                    else:
                        self.failed.append(repr(error))

    def kill(self, cluster: LocalCluster, name: str) -> None:
        """Kill a node while all clients are writing. Only a put that is in flight then may have an unknown outcome."""
        while len(self.written) < 40 * THREADS:
            assert self.failed == []
            sleep(0.05)
        self._kill_started_at = monotonic()
        cluster.kill(name)
        self._kill_ended_at = monotonic()

    def end(self) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join()


@contextmanager
def loaded(cluster: LocalCluster) -> Iterator[Load]:
    """Run the workload until the block exits, then assert that no operation failed and no data was lost."""
    with Client(cluster.addresses) as client:
        client.put_many({b"lasting %d" % i: b"%d" % i for i in range(KEYS)})
    load = Load(cluster.addresses)
    try:
        yield load
    finally:
        load.end()
    assert load.failed == []
    with Client(cluster.addresses) as client:
        assert {key: client.get(key).values for key in load.written} == {
            key: [b"%d" % number] for key, number in load.written.items()
        }
        assert [i for i in range(0, KEYS, 7) if client.get(b"lasting %d" % i).values != [b"%d" % i]] == []


def change(cluster: LocalCluster, *arguments: str) -> str:
    done = run_kvbus(*arguments, "--dir", str(cluster.folder))
    assert done.returncode == 0, f"kvbus {' '.join(arguments)}: {done.stdout}{done.stderr}"
    return done.stdout


def shares(cluster: LocalCluster) -> Counter[str]:
    with Client(cluster.addresses[0], routing="direct") as client:
        topology = cast("dict[str, Any]", client.topology())
    return Counter(topology["nodes"][owner]["name"] for row in topology["owners"] for owner in row)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_no_operation_fails_while_two_nodes_join_and_two_others_leave(tmp_path: Path, mode: str) -> None:
    with local_cluster(tmp_path / "c", mode=mode, room=2) as cluster, loaded(cluster):
        for arguments in (("cluster", "add"), ("cluster", "add"), ("leave", "n1"), ("leave", "n4")):
            change(cluster, *arguments)
            found = shares(cluster)
            assert found.keys() == {*cluster.names}
            assert max(found.values()) < 1.1 * 192 / len(found)


@pytest.mark.long
def test_a_node_can_be_started_while_another_one_waits_for_it_to_join(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "c", room=1) as cluster, closing(CommandServer()) as server:
        cluster.kill("n3")
        joining = Thread(target=server.run, args=(["cluster", "add", "--dir", str(cluster.folder)],))
        joining.start()
        poll(lambda: "n4" in cluster.names, seconds=20, pause_seconds=0.05)
        cluster.start("n3")
        joining.join()
        assert shares(cluster).keys() == {"n1", "n2", "n3", "n4"}


def move(cluster: LocalCluster, name: str, number: int) -> None:
    """Configure node ``name`` to rejoin with an empty data directory and the ports of node ``number``."""
    nodes = [cluster.node(each) for each in cluster.names]
    old = cluster.node(name)
    fresh = planned_node(cluster.folder, number, int(nodes[0].client.rpartition(":")[2]))
    fresh = replace(fresh, name=name, config=old.config, data_dir=old.data_dir, pid=None)
    settings = tomllib.loads(Path(old.config).read_text(encoding="utf-8"))
    del settings["cluster"]["initial_members"]
    settings["cluster"]["join"] = [each.client for each in nodes if each.name != name]
    settings["listen"] = {key: getattr(fresh, key) for key in ("client", "peer", "gossip", "http")}
    Path(old.config).parent.rename(cluster.folder / "broken")
    Path(fresh.data_dir).mkdir(parents=True)
    Path(fresh.config).write_text(tomli_w.dumps(settings), encoding="utf-8")
    ClusterFolder(cluster.folder).write([fresh if each.name == name else each for each in nodes])


@pytest.mark.long
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_a_broken_machine_is_replaced_at_another_address_and_no_other_file_is_edited(tmp_path: Path, mode: str) -> None:
    with local_cluster(tmp_path / "c", mode=mode, room=1) as cluster:
        with loaded(cluster) as load:
            load.kill(cluster, "n3")
            move(cluster, "n3", 3)
            # The wait ensures that no version number is reused.
            sleep(BETWEEN_STARTS_SECONDS)
            cluster.start("n3")
        poll(lambda: readiness(cluster.node("n3").http).get("ready"), seconds=30, pause_seconds=0.1)
        assert readiness(cluster.node("n3").http)["members"] == dict.fromkeys(cluster.names, "up")


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_node_force_removed_during_a_partition_rejects_requests_after_heal(tmp_path: Path, mode: str) -> None:
    with local_cluster(tmp_path / "c", nodes=4, mode=mode) as cluster:
        change(cluster, "partition", "n1,n2,n3 | n4")
        refused = run_kvbus("leave", "n1", "--lost", "--connect", cluster.node("n4").client)
        assert refused.returncode != 0
        assert re.search("n1, n2, n3 (did not answer|cannot be reached).*; nothing was changed", refused.stderr)
        run_kvbus("leave", "n4", "--lost", "--connect", cluster.node("n1").client)
        assert shares(cluster).keys() == {"n1", "n2", "n3"}
        change(cluster, "heal")
        assert cluster.says("n4", "n4 is no longer a member")
        wait_for(lambda: cluster.http("n4", "/readyz")[0] == 503, seconds=10, pause_seconds=0.1)
        assert "n4 is no longer a member" in cluster.http("n4", "/readyz")[2]
        with cluster.connect("n4") as wire:
            assert code_of(wire.ask(op="get", key=b"k")) == "shutting_down"
