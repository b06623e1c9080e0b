"""When and to which address a socket reconnects, tested with a fake clock and a fake resolver."""

from collections.abc import Sequence
from typing import Any, cast

import pytest

from kvbus.runtime.transport.dialing import Dialer


class FakeSocket:
    """A socket that records its connections."""

    def __init__(self) -> None:
        self.ends: list[str] = []
        self.dialled: list[str] = []

    def get_monitor_socket(self, _events: int) -> None:
        """Do nothing, because the fake has no monitor."""

    def connect(self, end: str) -> None:
        self.ends.append(end)
        self.dialled.append(end)

    def disconnect(self, end: str) -> None:
        self.ends.remove(end)


class FakeNames:
    """A resolver that answers immediately."""

    def __init__(self, *found: str) -> None:
        self.found: Sequence[str] = found
        self.lookups = 0

    def may_have_changed(self, _host: str) -> None:
        """Do nothing, because the fake has no cache."""

    def look_up(self, _host: str, _now: float) -> None:
        self.lookups += 1

    def endpoints(self, _host: str, port: str) -> Sequence[str]:
        return [f"tcp://{address}:{port}" for address in self.found]


def dialer(socket: FakeSocket, address: str, names: FakeNames | None = None, logged: list[Any] | None = None) -> Dialer:
    log = [] if logged is None else logged
    return Dialer(cast("Any", names or FakeNames()), lambda *event: log.append(event), cast("Any", socket), address)


def dial_times(made: Dialer, seconds: int) -> list[float]:
    """Poll a disconnected socket ten times per second and return the times at which it was redialled."""
    return [t / 10 for t in range(seconds * 10) if made.poll(t / 10, is_connected=False, is_accepted=False)]


@pytest.mark.parametrize("address", ["tcp://10.0.0.1:7401", "tcp://[::1]:7401"])
def test_numeric_address_is_dialled_at_once_and_then_with_capped_backoff(address: str) -> None:
    socket, names = FakeSocket(), FakeNames()
    logged: list[Any] = []
    made = dialer(socket, address, names, logged)
    assert socket.ends == [address]
    assert dial_times(made, 20) == [2.0, 6.0, 10.0, 14.0, 18.0]
    assert socket.ends == [address]
    assert names.lookups == 0
    assert logged == [("dialing_again", {"address": address, "found": [address]})]


def test_connected_socket_is_not_redialled_and_backoff_resets() -> None:
    socket = FakeSocket()
    made = dialer(socket, "tcp://10.0.0.1:7401")
    dial_times(made, 20)
    assert not any(made.poll(20.0 + t, is_connected=True, is_accepted=False) for t in range(100))
    assert not made.poll(120.0, is_connected=False, is_accepted=False)
    assert not made.poll(121.9, is_connected=False, is_accepted=False)
    assert made.poll(122.0, is_connected=False, is_accepted=False)


def test_hello_from_a_disconnected_peer_triggers_an_immediate_dial() -> None:
    socket = FakeSocket()
    made = dialer(socket, "tcp://10.0.0.1:7401")
    made.poll(0.0, is_connected=False, is_accepted=False)
    made.dial_now()
    assert (len(socket.dialled), len(socket.ends)) == (2, 1)
    made.poll(0.1, is_connected=True, is_accepted=False)
    made.dial_now()
    assert len(socket.dialled) == 2


def test_all_addresses_of_a_name_are_tried_in_turn() -> None:
    socket = FakeSocket()
    made = dialer(socket, "tcp://localhost:7401", FakeNames("[::1]", "127.0.0.1"))
    assert dial_times(made, 4) == [0.0, 0.5, 1.0, 2.0, 3.0]
    assert socket.dialled == ["tcp://[::1]:7401", "tcp://127.0.0.1:7401"] * 2 + ["tcp://[::1]:7401"]
    assert len(socket.ends) == 1


def test_name_is_resolved_until_the_handshake_and_a_new_address_is_dialled() -> None:
    socket, names = FakeSocket(), FakeNames()
    made = dialer(socket, "tcp://n1:7401", names)
    assert not made.poll(0.0, is_connected=False, is_accepted=False)
    names.found = ["10.0.0.1"]
    assert made.poll(0.1, is_connected=False, is_accepted=False)
    lookups = names.lookups
    assert not made.poll(0.2, is_connected=True, is_accepted=True)
    assert names.lookups == lookups
    assert not made.poll(0.3, is_connected=True, is_accepted=False)
    assert names.lookups == lookups + 1, "another node may have this address"
    names.found = ["10.0.0.2"]
    assert made.poll(0.4, is_connected=True, is_accepted=False)
    assert socket.ends == ["tcp://10.0.0.2:7401"]


def test_a_held_socket_is_dialled_when_it_is_released() -> None:
    socket = FakeSocket()
    made = dialer(socket, "tcp://10.0.0.1:7401")
    made.suspend()
    assert dial_times(made, 20) == []
    assert socket.ends == []
    made.resume()
    assert socket.ends == ["tcp://10.0.0.1:7401"]
