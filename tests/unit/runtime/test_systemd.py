"""Whoever waits for a node's start is told when it serves, as sd_notify(3) says."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from kvbus.runtime.systemd import tell_serving


@pytest.mark.parametrize("is_abstract", [False, True])
def test_the_service_manager_hears_that_the_node_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_abstract: bool
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as way:
        way.bind(f"\0{tmp_path}" if is_abstract else str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{tmp_path}" if is_abstract else str(tmp_path / "notify"))
        tell_serving()
        assert way.recv(100, socket.MSG_DONTWAIT) == b"READY=1"


@pytest.mark.parametrize("address", ["", "vsock:2:1234", "/gone/notify"])
def test_a_node_serves_where_nobody_listens(monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    tell_serving()
