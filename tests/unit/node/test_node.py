"""The node: routing to modes by keyspace and frame kind, node-level requests, and shutdown."""

from typing import Any

import pytest

from kvbus import __version__
from kvbus.core.health.peer_outages import STOPPING
from kvbus.core.health.signals import Impairment
from kvbus.core.placement.ring import key_hash, partition_of
from kvbus.core.request import DEFAULT_OPTIONS, Call, ClientOrigin, NodeRequest, RequestColumns, ScanRequest
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import NodeIndex
from kvbus.errors import ConfigError
from kvbus.node.machine import Node
from kvbus.ports.mode import DataState
from tests.conformance.example_mode import PrimaryPlugin
from tests.unit.node.bare_node import node

ORIGIN = ClientOrigin(b"client", False)


def stepped(machine: Node, tick: Tick) -> list[Call]:
    """Step, commit and step again, and return the replies."""
    out = Effects()
    machine.step(tick, out)
    done = Tick(tick.now, tick.wall_ms)
    done.persisted = machine.engine.commit()
    machine.step(done, out)
    return out.replies


def asked(machine: Node, op: str, **fields: Any) -> Call:
    tick = Tick(1.0, 1000)
    tick.node_requests = [NodeRequest(Call(ORIGIN, 1, op, op, 1, False), {"op": op, **fields})]
    (reply,) = stepped(machine, tick)
    return reply


def columns(machine: Node, keyspace: str, op: str) -> RequestColumns:
    """Build a request for a key that node 1 owns."""
    found = RequestColumns(op, keyspace, DEFAULT_OPTIONS)
    found.calls, found.slots = [Call(ORIGIN, keyspace.encode(), op, op, 1, False)], [0]
    owners, shift = machine.topology.owners, machine.topology.shift
    keys = (b"%d" % number for number in range(100))
    found.keys = [next(key for key in keys if owners[partition_of(key_hash(keyspace, key), shift)] == (0,))]
    found.values, found.contexts = ([b"v"], [None]) if op == "put" else ([], [])
    return found


def test_hello_reports_the_nodes_identity_and_what_it_serves() -> None:
    fields = asked(node("ap"), "hello", v=1).fields or {}
    assert (fields["v"], fields["node"], fields["cluster"], fields["version"]) == (1, "n1", "c", __version__)
    assert fields["keyspaces"] == {
        "ap": {
            "mode": "ap", "n": 1, "r": 1, "w": 1, "preset": "R+W>N", "availability": "always", "conflicts": "siblings",
        }
    }  # fmt: skip
    limits: Any = fields["limits"]
    assert (limits["key_bytes"], limits["value_bytes"], limits["batch_keys"]) == (1024, 10_240, 1024)


@pytest.mark.parametrize("version", [None, 2, "1"])
def test_hello_of_another_version_is_rejected(version: object) -> None:
    refused = asked(node("ap"), "hello", **({} if version is None else {"v": version}))
    assert refused.error is not None
    assert refused.error.code == "bad_request"


def test_topology_reports_current_link_states() -> None:
    machine = node("ap")
    tick = Tick(1.0, 1000)
    tick.links = [(NodeIndex(1), True)]
    stepped(machine, tick)
    document: Any = asked(machine, "topology").fields
    assert [entry["status"] for entry in document["nodes"]] == ["up", "up"]
    assert [(entry["gossip_status"], entry["witnesses"]) for entry in document["nodes"]] == [("up", [])] * 2
    assert len(document["owners"]) == 4


def test_stats_are_integers_from_engine_modes_and_node() -> None:
    stats: Any = (asked(node("ap", "primary"), "stats").fields or {})["stats"]
    assert all(type(value) is int for value in stats.values())
    expected = {
        "engine_keys",
        "ap_open_writes",
        "primary_pending_operations",
        "shed_total",
        "topology_epoch",
        "wall_clock_s",
    }
    assert expected <= stats.keys()


def test_requests_go_to_the_mode_of_their_keyspace() -> None:
    machine = node("ap", "primary")
    machine.links.set(NodeIndex(1), True)
    tick = Tick(1.0, 1000)
    tick.requests = [columns(machine, "ap", "put"), columns(machine, "primary", "put")]
    out = Effects()
    machine.step(tick, out)
    assert {name: mode.pending() for name, mode in machine.modes.items()} == {"ap": 1, "primary": 1}
    assert machine.pending() == 2


def test_frames_go_to_the_mode_of_their_kind_and_others_are_counted() -> None:
    machine = node("ap", "primary")
    tick = Tick(1.0, 1000)
    tick.frames = [(NodeIndex(1), frame) for frame in (b"", b"\x01", b"\xff", b"\x10", b"\x20")]
    stepped(machine, tick)
    assert machine.metrics.peer_protocol_errors_total == 5


def test_stop_notice_with_a_payload_is_counted_and_ignored() -> None:
    machine = node("ap")
    tick = Tick(1.0, 1000)
    tick.frames = [(NodeIndex(1), STOPPING + b"x")]
    stepped(machine, tick)
    assert (machine.metrics.peer_protocol_errors_total, machine.links.marked[Impairment.STOPPING]) == (1, 0)


def test_frame_from_a_peer_clears_its_silent_state() -> None:
    machine = node("ap")
    machine.links.set(NodeIndex(1), True)
    machine.links.sent(NodeIndex(1), 0.0)
    assert machine.links.states(5.0)[NodeIndex(1)] == "silent"
    tick = Tick(5.0, 5000)
    tick.frames = [(NodeIndex(1), b"garbage")]
    stepped(machine, tick)
    assert machine.links.states(5.1)[NodeIndex(1)] == "up"


@pytest.mark.parametrize("names", [("ap",), ("ap", "primary")])
def test_stopping_node_rejects_each_call_once_but_answers_node_requests(names: tuple[str, ...]) -> None:
    machine = node(*names)
    machine.stopping = True
    tick = Tick(1.0, 1000)
    batch = RequestColumns("get", "ap", DEFAULT_OPTIONS)
    call = Call(ORIGIN, 1, "mget", "get", 2, True)
    batch.calls, batch.slots, batch.keys = [call, call], [0, 1], [b"a", b"b"]
    tick.requests = [batch]
    tick.scans = [ScanRequest(Call(ORIGIN, 2, "scan", "scan", 1, False), "ap", DEFAULT_OPTIONS)]
    tick.node_requests = [NodeRequest(Call(ORIGIN, 3, "ping", "ping", 1, False))]
    answers = {reply.id: reply.error.code if reply.error else "ok" for reply in stepped(machine, tick)}
    assert answers == {1: "shutting_down", 2: "shutting_down", 3: "ok"}
    assert machine.pending() == 0


@pytest.mark.parametrize("op", ["admin.partition", "admin.fault", "admin.faults", "admin.heal"])
def test_fault_requests_are_passed_to_the_driver_even_during_shutdown(op: str) -> None:
    machine = node("ap")
    machine.stopping = True
    tick, out = Tick(1.0, 1000), Effects()
    tick.node_requests = [NodeRequest(Call(ORIGIN, 1, op, op, 1, False), {"op": op})]
    machine.step(tick, out)
    assert (out.fault_requests, out.replies) == (tick.node_requests, [])


def test_every_mode_is_notified_of_a_silent_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = node("ap", "primary")
    results: list[bool] = []
    for mode in machine.modes.values():
        monkeypatch.setattr(mode, "step", lambda tick, out: results.append(tick.fell_silent))
    machine.links.set(NodeIndex(1), True)
    machine.links.sent(NodeIndex(1), 1.0)
    for now in (1.4, 1.6, 1.7):
        machine.step(Tick(now, 0), Effects())
    assert results == [False, False, True, True, False, False]


@pytest.mark.parametrize(
    ("status", "state"),
    [({}, DataState.CURRENT), ({"filling": 1}, DataState.REBUILDING), ({"learners": 2}, DataState.INCOMPLETE)],
)
def test_mode_without_its_own_data_state_reports_it_through_its_status(
    status: dict[str, int], state: DataState
) -> None:
    machine = node("primary")
    mode: Any = machine.modes["primary"]
    mode.status = lambda: status
    assert mode.data_state() is state
    assert machine.lacks_data() == bool(status)


def test_mode_that_does_not_inherit_from_mode_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PrimaryPlugin, "create", lambda self, context: object())
    with pytest.raises(ConfigError, match=r"mode primary does not inherit from kvbus\.ports\.Mode"):
        node("primary")
