"""Fault injection through the CLI: availability during each fault, its reporting, and recovery after a heal."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from time import monotonic, sleep
from typing import Any, cast

import pytest

from kvbus.client import AsyncClient
from tests.live.cluster_commands import as_json, kvbus
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus
from tests.live.polling import wait_for
from tests.live.wire_socket import WireSocket, code_of

Json = dict[str, Any]
# Nodes detect a fault within two seconds, but a busy machine can take much longer.
PATIENCE_SECONDS = 30.0


@pytest.fixture
def breakable(cluster: LocalCluster) -> Iterator[LocalCluster]:
    """Yield the shared cluster, and remove all faults afterwards."""
    yield cluster
    for name in cluster.names:
        cluster.node(name).resume()
    kvbus(cluster, "heal")


def states(cluster: LocalCluster, name: str) -> dict[str, str]:
    """Return each node's state as ``name`` sees it."""
    with cluster.connect(name) as wire:
        nodes: Any = wire.ask(op="topology")["nodes"]
    return {node["name"]: node["status"] for node in nodes}


def wait_until_down(cluster: LocalCluster, name: str, down: set[str]) -> None:
    """Wait until ``name`` sees exactly these nodes down."""
    wait_for(
        lambda: {other for other, state in states(cluster, name).items() if state == "down"} == down,
        lambda: f"{name} sees {states(cluster, name)}",
        seconds=PATIENCE_SECONDS,
        pause_seconds=0.05,
    )


def least_seconds(wire: WireSocket, **fields: object) -> float:
    """Return the minimum latency of sequential requests, since a busy machine rarely slows all of them.

    The first request is ignored because it may arrive just before a poll of all sockets. Each later request arrives
    just after one.
    """
    times: list[float] = []
    for _ in range(20):
        begun = monotonic()
        assert wire.code(**fields) == "ok"
        times.append(monotonic() - begun)
    return min(times[1:])


def test_both_sides_of_a_partition_serve_and_the_minority_reports_degraded(breakable: LocalCluster) -> None:
    report = as_json(breakable, "partition", "n1 | n2,n3")
    assert report["ways"] == [["n1", "n2"], ["n1", "n3"], ["n2", "n1"], ["n3", "n1"]]
    assert (report["kept_by"], report["failed"]) == (["n1", "n2", "n3"], [])
    wait_until_down(breakable, "n1", {"n2", "n3"})
    for name in ("n2", "n3"):
        wait_until_down(breakable, name, {"n1"})
    with breakable.connect("n1") as lone, breakable.connect("n2") as rest:
        left, right = (wire.ask(op="put", key=b"cut-cart", value=side) for wire, side in ((lone, b"A"), (rest, b"B")))
        assert (left["ok"], left["degraded"], left["acks"]) == (True, True, 1)
        assert (right["ok"], right.get("degraded")) == (True, None)
        assert lone.code(op="put", key=b"cut-cart", value=b"C", w=2) == "no_quorum"
        assert lone.ask(op="get", key=b"cut-cart")["values"] == [b"A"]
        scan = run_kvbus("scan", "no key begins so", "-o", "json", "--connect", breakable.addresses[0])
        assert json.loads(scan.stdout) == {"keys": [], "degraded": True}
        assert rest.ask(op="get", key=b"cut-cart")["values"] == [b"B"]
        assert as_json(breakable, "heal") == {"healed": ["n1", "n2", "n3"], "not_running": [], "failed": []}
        for name in breakable.names:
            wait_until_down(breakable, name, set())
        breakable.wait_until_whole()
        found: Any = lone.ask(op="get", key=b"cut-cart", r=3)["values"]
        assert sorted(found) == [b"A", b"B"]


def test_status_lists_injected_faults(breakable: LocalCluster) -> None:
    kvbus(breakable, "partition", "n1 | n2,n3")
    kvbus(breakable, "fault", "delay", "n2 -> n3", "--ms", "5", "--jitter-ms", "3")
    assert as_json(breakable, "status")["faults"] == ["partition: n1 | n2,n3", "delay 5 ms + 0 to 3: n2 -> n3"]
    assert "(remove them with kvbus heal):\n  partition: n1 | n2,n3\n  delay" in kvbus(breakable, "status")
    listed = as_json(breakable, "fault", "list")["faults"]
    assert len(listed) == 9, "both ends of four directions, and one sender"
    assert breakable.metric("n1", "kvbus_fault_rules") == 4
    kvbus(breakable, "heal")
    assert as_json(breakable, "status")["faults"] == []
    assert kvbus(breakable, "fault", "list") == "no faults are injected\n"


def test_every_node_reports_an_isolated_node_as_down(tmp_path: Path) -> None:
    # The faults of other tests can leave a member of the shared cluster flapping, which is a finding.
    with local_cluster(tmp_path / "cluster") as cluster:
        kvbus(cluster, "partition", "n1 | n2,n3")
        give_up = monotonic() + PATIENCE_SECONDS
        for address in cluster.addresses:
            while True:
                done = run_kvbus("status", "-o", "json", "--connect", address)
                statuses = [(node["name"], node["status"]) for node in json.loads(done.stdout)["nodes"]]
                if statuses == [("n1", "down"), ("n2", "up"), ("n3", "up")]:
                    break
                assert monotonic() < give_up, statuses
        assert kvbus(cluster, "check", code=1) == "n1 is down: it answers here, but n2 and n3 cannot reach it\n"
        assert "2 of 3 nodes up" in kvbus(cluster, "top")


def test_one_way_partition_drops_only_that_link_at_both_ends(breakable: LocalCluster) -> None:
    kvbus(breakable, "partition", "n1 -> n2")
    wait_until_down(breakable, "n1", {"n2"})
    wait_until_down(breakable, "n2", {"n1"})
    assert states(breakable, "n3") == {"n1": "up", "n2": "up", "n3": "up"}
    with breakable.connect("n1") as wire:
        put = wire.ask(op="put", key=b"cut-one-way", value=b"v", w=2)
        assert (put["ok"], put.get("degraded")) == (True, None), "n3 still hears n1"
    kvbus(breakable, "heal")
    for name in ("n1", "n2"):
        wait_until_down(breakable, name, set())


@pytest.mark.slow
def test_delay_applies_once_per_round_trip_until_healed(breakable: LocalCluster) -> None:
    # The delay exceeds half the interval between polls of all sockets, which exposes a frame that waits for the next
    # poll.
    delay_ms = 40
    with breakable.connect("n1") as wire:
        plain = least_seconds(wire, op="get", key=b"cut-slow", r=3)
        # Only the delayed replies can wake the replicas.
        kvbus(breakable, "fault", "delay", "* -> n1", "--ms", str(delay_ms))
        slow = least_seconds(wire, op="get", key=b"cut-slow", r=3)
        kvbus(breakable, "heal")
        healed = least_seconds(wire, op="get", key=b"cut-slow", r=3)
    print(f"get {plain * 1000:.1f} ms, delayed {slow * 1000:.1f} ms, healed {healed * 1000:.1f} ms")
    assert delay_ms / 1000 <= slow < 2 * delay_ms / 1000
    assert slow / max(plain, healed) > 5


def test_lossy_link_fails_only_some_strict_quorum_writes(breakable: LocalCluster) -> None:
    kvbus(breakable, "fault", "drop", "n1 -> n2", "--chance", "0.5")
    with breakable.connect("n1") as wire:
        codes = [
            wire.code(op="put", key=b"cut-lossy-%d" % number, value=b"v", w=3, deadline_ms=150) for number in range(24)
        ]
    assert set(codes) == {"ok", "timeout"}
    (rule,) = as_json(breakable, "fault", "list")["faults"]
    assert (rule["node"], rule["from"], rule["to"], rule["kind"], rule["chance"]) == ("n1", "n1", "n2", "drop", 0.5)
    assert rule["lost"] >= codes.count("timeout")
    assert breakable.metric("n1", "kvbus_fault_lost_frames_total") >= rule["lost"]


def test_clogged_link_stays_up_and_delivers_its_frames_after_heal(breakable: LocalCluster) -> None:
    kvbus(breakable, "fault", "clog", "n1 -> n2,n3")
    with breakable.connect("n1") as near, breakable.connect("n2") as far:
        put = near.ask(op="put", key=b"cut-clogged", value=b"v")
        assert (put["ok"], put["degraded"], put["acks"]) == (True, True, 1)
        assert far.ask(op="get", key=b"cut-clogged", r=1)["values"] == []
        assert "down" not in states(breakable, "n1").values()
        held = [rule["held_bytes"] for rule in as_json(breakable, "fault", "list")["faults"]]
        assert min(held) > 0
        kvbus(breakable, "heal")
        wait_for(
            lambda: far.ask(op="get", key=b"cut-clogged", r=1)["values"] == [b"v"],
            seconds=PATIENCE_SECONDS,
            pause_seconds=0.01,
        )


@pytest.mark.long
def test_network_partition_persists_when_one_side_restarts(breakable: LocalCluster) -> None:
    kvbus(breakable, "partition", "n1 | n2,n3")
    wait_until_down(breakable, "n2", {"n1"})
    breakable.kill("n1")
    begun = monotonic()
    result = kvbus(breakable, "cluster", "start", "n1")
    assert monotonic() - begun < 30, "it does not wait for links that are cut"
    assert "did not wait for its links because of injected faults (partition: n1 | n2,n3)" in result
    assert [rule["node"] for rule in as_json(breakable, "fault", "list")["faults"]] == ["n2", "n2", "n3", "n3"]
    sleep(0.5)  # By then, n1 has sent its first hellos.
    assert states(breakable, "n1") == {"n1": "up", "n2": "down", "n3": "down"}
    kvbus(breakable, "heal")
    for name in breakable.names:
        wait_until_down(breakable, name, set())


def test_paused_node_is_listed_misses_fault_rules_and_resumes(breakable: LocalCluster) -> None:
    assert as_json(breakable, "pause", "n3")["nodes"][0]["state"] == "paused"
    assert kvbus(breakable, "pause", "n3") == "n3 is already paused\n"
    shown = {node["name"]: node["state"] for node in as_json(breakable, "cluster", "status")["nodes"]}
    assert shown == {"n1": "running", "n2": "running", "n3": "paused"}
    assert "paused" in kvbus(breakable, "cluster", "start", "n3")
    cut = as_json(breakable, "partition", "n3", code=1)
    assert cut["kept_by"] == ["n1", "n2"]
    assert [(each["node"], each["code"]) for each in cut["failed"]] == [("n3", "unreachable")]
    slow = as_json(breakable, "fault", "delay", "n3 -> n1", "--ms", "5")
    assert (slow["kept_by"], slow["bare"]) == (["n1"], []), "the receiver stands in for a sender that does not answer"
    assert kvbus(breakable, "resume", "n3") == "resumed n3\n"
    assert kvbus(breakable, "resume", "n3") == "n3 was not paused\n"
    assert as_json(breakable, "heal")["healed"] == ["n1", "n2", "n3"]


def test_a_paused_node_can_be_stopped_and_one_that_is_stopped_cannot_be_paused(breakable: LocalCluster) -> None:
    kvbus(breakable, "pause", "n3")
    said_before = len(breakable.log("n3"))
    assert kvbus(breakable, "cluster", "stop", "n3") == "stopped n3\n"
    assert '"event": "stopped"' in breakable.log("n3")[said_before:], "it ended cleanly"
    for command in ("pause", "resume"):
        assert "n3 is not running; start it with: kvbus cluster start n3" in kvbus(breakable, command, "n3", code=1)
    cut = as_json(breakable, "partition", "n3", code=1)
    assert (cut["kept_by"], cut["failed"][0]["message"]) == (["n1", "n2"], "n3 is not running")
    assert as_json(breakable, "heal") == {"healed": ["n1", "n2"], "not_running": ["n3"], "failed": []}


def test_disabled_fault_injection_is_rejected_and_names_the_setting(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "whole", nodes=2, settings="[faults]\nenabled = false\n") as whole:
        for command in (("partition", "n1"), ("heal",), ("fault", "list"), ("fault", "clog", "n1")):
            error = as_json(whole, *command, code=1)["error"]
            assert (error["code"], error["definite"]) == ("unsupported", True)
            assert "[faults] enabled = true" in error["message"]
        assert as_json(whole, "status")["faults"] == []
        with whole.connect("n1") as wire:
            assert wire.code(op="admin.partition", sides="n1") == "unsupported"


def test_admin_fault_operations_return_the_active_rules(breakable: LocalCluster) -> None:
    with breakable.connect("n2") as wire:
        reply = wire.ask(op="admin.fault", kind="drop", ways=[["n2", "n1"]], chance=0.25)
        rule = {"from": "n2", "to": "n1", "kind": "drop", "chance": 0.25, "ms": 0, "jitter_ms": 0,
                "sides": "n2 -> n1", "at": "sender", "lost": 0, "held_bytes": 0}  # fmt: skip
        assert reply["rules"] == [rule]
        assert wire.ask(op="admin.faults")["rules"] == [rule]
        assert wire.ask(op="admin.heal")["rules"] == []
        for fields in ({"sides": "n9"}, {"ways": [["n1"]]}, {"colour": 1}, {}):
            refused = wire.ask(op="admin.partition", **fields)
            assert code_of(refused) == "bad_request"
        assert wire.code(op="admin.heal", sides="n1") == "bad_request"
        assert wire.code(op="admin.rebalance") == "unsupported"


def test_async_client_can_inject_and_heal_faults(breakable: LocalCluster) -> None:
    async def broken_and_mended() -> list[object]:
        async with AsyncClient(breakable.node("n1").client, routing="direct") as client:
            cut = await client.admin("partition", {"sides": "n1"})
            listed = await client.admin("faults")
            return [len(cast("list[object]", reply["rules"])) for reply in (cut, listed, await client.admin("heal"))]

    assert asyncio.run(broken_and_mended()) == [4, 4, 0]


@pytest.mark.parametrize(
    ("arguments", "code", "fix"),
    [
        (("partition", "n1 | n9"), 1, "no node 'n9'; there are: n1, n2, n3"),
        (("partition", "n1,n2,n3"), 1, 'write sides as "n1 | n2,n3"'),
        (("fault", "drop", "n1 -> n2 -> n3"), 1, "is not a valid direction"),
        (("fault", "drop", "n1", "--chance", "1.5"), 2, "chance must be a number"),
        (("fault", "delay", "n1"), 2, "--ms"),
        (("fault", "delay", "n1", "--ms", "70000"), 2, "60000"),
        (("fault", "clog", "n1", "--chance", "0.5"), 2, "--chance"),
        (("partition",), 2, "SIDES"),
        (("pause",), 2, "NAME"),
        (("pause", "n9"), 1, "has no node 'n9'"),
    ],
)
def test_invalid_fault_command_changes_nothing_and_names_the_fix(
    breakable: LocalCluster, arguments: tuple[str, ...], code: int, fix: str
) -> None:
    assert fix in " ".join(kvbus(breakable, *arguments, code=code).replace("│", "").split())
    assert as_json(breakable, "fault", "list")["faults"] == []
