"""A node's rules for injected network faults: their direction, the end that applies them, and their start time."""

from functools import partial
from random import Random
from typing import Any

import pytest

from kvbus.core.faults.link_rules import OPERATIONS
from kvbus.core.operations import in_scope
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest
from kvbus.runtime.transport.faults import LinkFaults

NAMES = ("n1", "n2", "n3")
N1, N2, N3 = (NodeIndex(number) for number in range(3))


class Node(LinkFaults):
    """The faults of one node. It records delayed deliveries and requested alarms."""

    def __init__(self, me: str) -> None:
        super().__init__(me, NAMES, Random(1))
        self.arrived: list[tuple[str, int, bytes]] = []
        self.alarms: list[float] = []
        self.wake_at = self.alarms.append
        for name, stream in (("out", self.outgoing), ("in", self.incoming), ("gossip", self.published)):
            stream.deliver = partial(self._arrive, name)

    def _arrive(self, stream: str, peer: NodeIndex, frames: list[bytes]) -> None:
        self.arrived += [(stream, peer, frame) for frame in frames]

    def ask(self, operation: str, now: float = 0.0, **fields: Any) -> list[tuple[str, str, str, str]]:
        """Perform an operation and return the active rules as (from, to, kind, end)."""
        rules: Any = self.handle_request(f"admin.{operation}", fields, now)["rules"]
        return [(rule["from"], rule["to"], rule["kind"], rule["at"]) for rule in rules]


def test_network_partition_is_applied_at_both_ends_of_each_direction() -> None:
    assert Node("n1").ask("partition", sides="n1 | n2,n3") == [
        ("n1", "n2", "partition", "sender"),
        ("n1", "n3", "partition", "sender"),
        ("n2", "n1", "partition", "receiver"),
        ("n3", "n1", "partition", "receiver"),
    ]
    assert Node("n2").ask("partition", sides="n1 | n2,n3") == [
        ("n2", "n1", "partition", "sender"),
        ("n1", "n2", "partition", "receiver"),
    ]


def test_node_outside_a_network_partition_has_no_rules() -> None:
    node = Node("n3")
    assert node.ask("partition", sides="n1 | n2") == []
    assert not node.is_active


def test_fault_sent_to_all_nodes_is_applied_once_per_direction() -> None:
    kept = [rule for name in NAMES for rule in Node(name).ask("fault", kind="drop", chance=0.5, sides="n1 | n2")]
    assert kept == [("n1", "n2", "drop", "sender"), ("n2", "n1", "drop", "sender")]


def test_receiver_applies_a_fault_if_requested() -> None:
    fields: Any = {"kind": "delay", "ms": 5, "ways": [["n1", "n2"]], "at": "receiver"}
    assert Node("n2").ask("fault", **fields) == [("n1", "n2", "delay", "receiver")]
    assert Node("n1").ask("fault", **fields) == []


def test_rules_show_their_sides_lost_frames_and_held_bytes() -> None:
    node = Node("n1")
    node.ask("fault", kind="clog", sides="  n1   -> n2")
    node.ask("partition", ways=[["n3", "n1"]])
    node.apply_rules(node.outgoing, N2, [bytes(100)], 0.0)
    node.apply_rules(node.incoming, N3, [b"a", b"b"], 0.0)
    rules: Any = node.handle_request("admin.faults", {}, 0.0)["rules"]
    assert [(rule["sides"], rule["lost"], rule["held_bytes"]) for rule in rules] == [
        ("n1 -> n2", 0, 164),
        ("n3 -> n1", 2, 0),
    ]
    assert node.counters() == {"fault_rules": 2, "fault_lost_frames_total": 2}


def test_frames_of_other_peers_pass() -> None:
    node = Node("n1")
    node.ask("partition", sides="n1 | n2")
    assert node.apply_rules(node.outgoing, N2, [b"a"], 0.0) == []
    assert node.apply_rules(node.outgoing, N3, [b"a"], 0.0) == [b"a"]
    assert node.apply_rules(node.incoming, N3, [b"a"], 0.0) == [b"a"]


def test_gossip_obeys_the_senders_rules() -> None:
    node = Node("n1")
    node.ask("partition", sides="n1 | n2")
    assert node.apply_rules(node.published, N2, [b"a"], 0.0) == []
    assert node.apply_rules(node.published, N3, [b"a"], 0.0) == [b"a"]


def test_delayed_frames_are_delivered_at_the_alarm_time() -> None:
    node = Node("n1")
    node.ask("fault", kind="delay", ms=100, sides="n1 -> n2")
    node.ask("fault", kind="delay", ms=50, ways=[["n3", "n1"]], at="receiver")
    node.apply_rules(node.outgoing, N2, [b"a"], 1.0)
    node.apply_rules(node.incoming, N3, [b"b"], 1.0)
    assert node.alarms == pytest.approx([1.1, 1.05])
    node.alarms.clear()
    node.release(1.06)
    assert node.arrived == [("in", N3, b"b")]
    assert node.alarms == pytest.approx([1.1]), "the rest is not forgotten"
    node.release(1.11)
    assert node.arrived[1:] == [("out", N2, b"a")]


def test_heal_releases_held_frames_and_removes_all_rules() -> None:
    node = Node("n1")
    node.ask("fault", kind="clog", sides="n1 -> n2")
    node.ask("partition", sides="n3")
    node.apply_rules(node.outgoing, N2, [b"a", b"b"], 0.0)
    node.apply_rules(node.outgoing, N3, [b"lost"], 0.0)
    assert node.ask("heal", 7.0) == []
    assert node.alarms == [7.0]
    node.release(7.0)
    assert node.arrived == [("out", N2, b"a"), ("out", N2, b"b")]
    assert (node.is_active, node.partitioned_since) == (False, {})
    assert node.counters() == {"fault_rules": 0, "fault_lost_frames_total": 1}, "what is counted stays counted"


def test_heal_without_faults_sets_no_alarm() -> None:
    node = Node("n1")
    assert node.ask("heal", 7.0) == []
    assert node.alarms == []


def test_link_is_cut_from_the_first_time_either_direction_is_cut() -> None:
    node = Node("n1")
    node.ask("fault", 1.0, kind="drop", sides="n1 -> n2")
    node.ask("partition", 2.0, ways=[["n2", "n1"], ["n3", "n1"]])
    assert node.partitioned_since == {N2: 1.0, N3: 2.0}
    node.ask("fault", 3.0, kind="drop", chance=0.5, sides="n1 -> n2")
    assert node.partitioned_since == {N2: 1.0, N3: 2.0}, "the other direction is still cut"


def test_partial_drop_no_longer_cuts_the_link() -> None:
    node = Node("n1")
    node.ask("fault", 1.0, kind="drop", sides="n1 -> n2")
    node.ask("fault", 2.0, kind="drop", chance=0.5, sides="n1 -> n2")
    assert node.partitioned_since == {}


@pytest.mark.parametrize("kind", ["clog", "delay", "duplicate"])
def test_other_faults_leave_the_link_up(kind: str) -> None:
    node = Node("n1")
    node.ask("fault", kind=kind, sides="n1 | n2", **({"ms": 5} if kind == "delay" else {}))
    assert node.partitioned_since == {}


@pytest.mark.parametrize(
    ("operation", "fields", "fix"),
    [
        ("partition", {}, "either sides"), ("partition", {"sides": "n1", "ways": [["n1", "n2"]]}, "either sides"),
        ("partition", {"sides": 5}, "must be text"), ("partition", {"sides": "x" * 5000}, "4096"),
        ("partition", {"sides": "n1 | n9"}, "there are: n1, n2, n3"),
        ("partition", {"sides": "n1,n2,n3"}, "does not separate"),
        ("partition", {"ways": []}, "array of pairs"), ("partition", {"ways": "n1"}, "array of pairs"),
        ("partition", {"ways": ["n1"]}, "pair of two nodes"),
        ("partition", {"ways": [["n1", "n1"]]}, "pair of two nodes"),
        ("partition", {"ways": [["n1", "n2", "n3"]]}, "pair of two nodes"),
        ("partition", {"ways": [["n1", "n9"]]}, "no node 'n9'; there are: n1, n2, n3"),
        ("partition", {"ways": [["n1", ["n2"]]]}, "no node 'list'"),
        ("fault", {"sides": "n1"}, "kind must be one of drop, delay, duplicate, clog"),
        ("fault", {"sides": "n1", "kind": "partition"}, "kind must be one of"),
        ("fault", {"sides": "n1", "kind": ["drop"]}, "kind must be one of"),
        ("fault", {"sides": "n1", "kind": "drop", "chance": "half"}, "chance must be a number"),
        ("fault", {"sides": "n1", "kind": "drop", "chance": True}, "chance must be a number"),
        ("fault", {"sides": "n1", "kind": "drop", "chance": 0}, "chance must be a number above 0"),
        ("fault", {"sides": "n1", "kind": "delay", "ms": 1.5}, "ms must be an unsigned integer"),
        ("fault", {"sides": "n1", "kind": "delay"}, "delay needs ms"),
        ("fault", {"sides": "n1", "kind": "clog", "ms": 5}, "clog takes no ms"),
        ("fault", {"sides": "n1", "kind": "clog", "at": "both"}, '"sender" or "receiver"'),
    ],
)  # fmt: skip
def test_invalid_field_is_rejected_with_the_fix_and_changes_nothing(
    operation: str, fields: dict[str, Any], fix: str
) -> None:
    node = Node("n1")
    with pytest.raises(BadRequest, match=fix):
        node.ask(operation, **fields)
    assert (node.rules(), node.is_active) == ([], False)


def test_state_machine_and_protocol_define_the_same_operations() -> None:
    assert sorted(OPERATIONS) == sorted(in_scope("fault"))
