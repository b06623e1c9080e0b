"""Fault injection on live transports: which ends see a link go down, and when it recovers."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from math import inf
from time import monotonic
from typing import Any

import pytest

from kvbus.core.metrics import Metrics
from kvbus.core.request import Call, ClientOrigin, NodeRequest
from kvbus.core.tick import Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.runtime.transport.gossip_port import GossipPort
from kvbus.runtime.transport.peer_port import PeerPort
from kvbus.runtime.transport.zmq_transport import ZmqTransport
from tests.live.transports import loopback_topology, open_transport, turn_until

NAMES = ("n1", "n2", "n3")
PATIENCE_SECONDS = 20.0
# This exceeds every heartbeat timeout and every interval between hellos.
LONG_SECONDS = 5.0


class End:
    """A manually driven transport and the events that it has reported."""

    def __init__(self, topology: Topology, me: int) -> None:
        self._topology, self._me = topology, me
        self.up: dict[str, bool] = {}
        self.changes: list[tuple[str, bool]] = []
        self.frames: list[tuple[str, bytes]] = []
        self.gossip: list[bytes] = []
        self.alarms: list[float] = []
        self.ahead_seconds = 0.0
        self.transport = self._open()

    def _open(self) -> ZmqTransport:
        transport = open_transport(self._topology, self._me, Metrics(), faults_enabled=True)
        transport.set_wake_callback(self.alarms.append)
        return transport

    def restart(self) -> None:
        """Reopen the transport, which discards its fault rules."""
        self.transport.close()
        self.up = {}
        self.transport = self._open()

    def close(self) -> None:
        self.transport.close()

    def ask(self, operation: str, **fields: object) -> Call:
        """Perform an admin operation as if a client had requested it."""
        call = Call(ClientOrigin(b"nobody", False), 1, f"admin.{operation}", "admin", 1, False)
        self.transport.handle_fault_request(NodeRequest(call, dict(fields)))
        return call

    def turn(self) -> None:
        """Process the pending events. The clock for link monitoring is ahead by ``ahead_seconds``."""
        now = monotonic()
        tick = Tick(now, 0)
        self.transport.poll(now + self.ahead_seconds)
        self.gossip += self.transport.gossip()
        self.transport.receive(tick)
        for peer, is_up in tick.links:
            self.up[NAMES[peer]] = is_up
            self.changes.append((NAMES[peer], is_up))
        self.frames += [(NAMES[peer], frame) for peer, frame in tick.frames]

    def send(self, to: str, frame: bytes) -> bool:
        return self.transport.send_peers({NodeIndex(NAMES.index(to)): [frame]})


Ends = dict[str, End]


until = partial(turn_until, seconds=PATIENCE_SECONDS)


def all_up(ends: Ends) -> bool:
    return all(end.up == {name: True for name in NAMES if name != me} for me, end in ends.items())


def pass_time(ends: Ends, seconds: float) -> None:
    end_at = monotonic() + seconds
    until(ends, lambda: monotonic() >= end_at)


def let_long_pass(ends: Ends) -> None:
    """Advance the clocks past all timeouts and process the resulting events."""
    for end in ends.values():
        end.ahead_seconds += LONG_SECONDS
    pass_time(ends, 0.3)


@pytest.fixture
def ends() -> Iterator[Ends]:
    """Yield three connected transports."""
    topology = loopback_topology(NAMES)
    with ExitStack() as stack:
        made = {name: End(topology, number) for number, name in enumerate(NAMES)}
        for end in made.values():
            stack.callback(end.close)
        until(made, lambda: all_up(made))
        for end in made.values():
            end.changes.clear()
        yield made


def error_code(call: Call) -> str:
    return "ok" if call.error is None else call.error.code


@pytest.mark.parametrize(
    ("rule_holders", "operation", "fields"),
    [
        (("n1", "n2"), "partition", {"sides": "n1 | n2"}),
        (("n1", "n2"), "partition", {"sides": "n1 -> n2"}),
        (("n1",), "partition", {"sides": "n1 -> n2"}),
        (("n2",), "partition", {"sides": "n1 -> n2"}),
        (("n1",), "fault", {"kind": "drop", "sides": "n1 -> n2"}),
    ],
)
def test_partition_drops_the_link_at_both_ends_wherever_the_rule_is_set(
    ends: Ends, rule_holders: tuple[str, ...], operation: str, fields: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in rule_holders:
        assert error_code(ends[name].ask(operation, **fields)) == "ok"
    for end in ends.values():
        end.turn()
    assert all_up(ends), "at first frames vanish and the link is up"
    for _ in range(2):
        let_long_pass(ends)
    until(ends, lambda: bool(ends["n1"].changes and ends["n2"].changes))
    changes = {name: end.changes for name, end in ends.items()}
    assert changes == {"n1": [("n2", False)], "n2": [("n1", False)], "n3": []}
    for name in rule_holders:
        ends[name].ask("heal")
    # The links must recover without the periodic hellos.
    monkeypatch.setattr("kvbus.runtime.transport.peer_port._HELLO_RETRY_SECONDS", inf)
    until(ends, lambda: all_up(ends))
    assert ends["n1"].send("n2", b"after")
    assert ends["n2"].send("n1", b"after")
    until(ends, lambda: bool(ends["n2"].frames and ends["n1"].frames))
    assert (ends["n2"].frames, ends["n1"].frames) == ([("n1", b"after")], [("n2", b"after")])


def test_partitioned_link_carries_nothing_once_it_is_down(ends: Ends) -> None:
    ends["n1"].ask("partition", sides="n1 -> n2")
    assert ends["n2"].send("n1", b"passes")
    until(ends, lambda: bool(ends["n1"].frames))
    ends["n1"].ahead_seconds = LONG_SECONDS
    until({"n1": ends["n1"]}, lambda: ends["n1"].changes == [("n2", False)])
    assert ends["n2"].send("n1", b"too late"), "n2 has not noticed yet"
    let_long_pass(ends)
    assert ends["n1"].frames == [("n2", b"passes")]


def test_short_partition_loses_frames_but_keeps_the_link_up(ends: Ends) -> None:
    ends["n1"].ask("partition", sides="n1 | n2")
    assert ends["n1"].send("n2", b"lost"), "nothing tells"
    ends["n2"].send("n1", b"lost")
    pass_time(ends, 0.2)
    ends["n1"].ask("heal")
    ends["n1"].turn()
    ends["n1"].send("n2", b"arrives")
    until(ends, lambda: bool(ends["n2"].frames))
    assert (ends["n2"].frames, ends["n1"].frames) == ([("n1", b"arrives")], [])
    assert all_up(ends)


def test_partition_survives_the_restart_of_one_end(ends: Ends) -> None:
    for name in ("n1", "n2"):
        ends[name].ask("partition", sides="n1 | n2")
    let_long_pass(ends)
    assert ends["n1"].up["n2"] is ends["n2"].up["n1"] is False
    ends["n1"].restart()
    until(ends, lambda: ends["n1"].up.get("n3", False))
    let_long_pass(ends)
    assert ends["n1"].up == {"n3": True}
    assert ends["n2"].up["n1"] is False
    ends["n2"].ask("heal")
    until(ends, lambda: all_up(ends))


def test_link_stays_down_until_both_ends_are_healed(ends: Ends) -> None:
    for name in ("n1", "n2"):
        ends[name].ask("partition", sides="n1 | n2")
    let_long_pass(ends)
    assert ends["n1"].up["n2"] is ends["n2"].up["n1"] is False
    ends["n1"].ask("heal")
    let_long_pass(ends)
    assert ends["n1"].up["n2"] is ends["n2"].up["n1"] is False
    ends["n2"].ask("heal")
    until(ends, lambda: all_up(ends))


def test_delayed_frames_arrive_in_order_after_the_delay(ends: Ends) -> None:
    ends["n1"].ask("fault", kind="delay", ms=150, jitter_ms=20, sides="n1 -> n2")
    begun = monotonic()
    for number in range(20):
        assert ends["n1"].send("n2", b"%d" % number)
    sent = monotonic()
    assert ends["n1"].alarms
    assert begun + 0.15 <= min(ends["n1"].alarms) <= sent + 0.17
    until(ends, lambda: len(ends["n2"].frames) == 20)
    assert monotonic() - begun >= 0.15
    assert [frame for _, frame in ends["n2"].frames] == [b"%d" % number for number in range(20)]


def test_clog_at_the_receiver_holds_frames_until_healed(ends: Ends) -> None:
    ends["n2"].ask("fault", kind="clog", ways=[["n1", "n2"]], at="receiver")
    ends["n1"].send("n2", b"held")
    ends["n3"].send("n2", b"passes")
    until(ends, lambda: bool(ends["n2"].frames))
    pass_time(ends, 0.2)
    ends["n2"].ask("heal")
    until(ends, lambda: len(ends["n2"].frames) == 2)
    assert ends["n2"].frames == [("n3", b"passes"), ("n1", b"held")]


def test_duplicated_frame_arrives_twice(ends: Ends) -> None:
    ends["n1"].ask("fault", kind="duplicate", sides="n1 -> n2")
    ends["n1"].send("n2", b"a")
    until(ends, lambda: len(ends["n2"].frames) == 2)
    assert ends["n2"].frames == [("n1", b"a")] * 2


def gossip_until(ends: Ends, sender: str, receiver: str, frame: bytes) -> None:
    """Publish until the frame arrives. Frames published before the subscription has propagated are lost."""
    give_up = monotonic() + PATIENCE_SECONDS
    while frame not in ends[receiver].gossip:
        assert monotonic() < give_up, f"no gossip from {sender} to {receiver}"
        ends[sender].transport.publish(receiver.encode(), frame)
        pass_time(ends, 0.03)


@pytest.mark.parametrize("rule_holder", ["n1", "n2"])
def test_partition_rule_at_either_end_blocks_gossip(ends: Ends, rule_holder: str) -> None:
    for sender in ("n1", "n3"):
        gossip_until(ends, sender, "n2", b"before " + sender.encode())
    ends[rule_holder].ask("partition", sides="n1 -> n2")
    pass_time(ends, 0.1)
    for _ in range(5):
        ends["n1"].transport.publish(b"n2", b"lost")
        pass_time(ends, 0.02)
    gossip_until(ends, "n3", "n2", b"meanwhile")
    ends[rule_holder].ask("heal")
    pass_time(ends, 0.1)
    gossip_until(ends, "n1", "n2", b"after")
    assert b"lost" not in ends["n2"].gossip


def test_published_frames_are_delayed_too(ends: Ends) -> None:
    gossip_until(ends, "n1", "n2", b"before")
    ends["n1"].ask("fault", kind="delay", ms=100, sides="n1 -> n2")
    begun = monotonic()
    ends["n1"].transport.publish(b"n2", b"late")
    until(ends, lambda: b"late" in ends["n2"].gossip)
    assert monotonic() - begun >= 0.1


def test_disabled_fault_injection_uses_plain_ports_and_names_the_setting() -> None:
    transport = open_transport(loopback_topology(("n1", "n2")), 0, Metrics())
    try:
        assert {PeerPort, GossipPort} <= {type(port) for port in vars(transport).values()}
        call = Call(ClientOrigin(b"nobody", False), 1, "admin.heal", "admin", 1, False)
        transport.handle_fault_request(NodeRequest(call))
        assert error_code(call) == "unsupported"
        assert call.error is not None
        assert "[faults] enabled = true" in call.error.message
        assert "fault_rules" not in transport.counters()
    finally:
        transport.close()
