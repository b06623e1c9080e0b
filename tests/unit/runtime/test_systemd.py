"""A node notifies the service manager when it is ready, as specified by sd_notify(3)."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from kvbus.runtime.systemd import notify_ready


@pytest.mark.parametrize("is_abstract", [False, True])
def test_service_manager_is_notified_of_readiness(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_abstract: bool
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as way:
        way.bind(f"\0{tmp_path}" if is_abstract else str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{tmp_path}" if is_abstract else str(tmp_path / "notify"))
        notify_ready()
        assert way.recv(100, socket.MSG_DONTWAIT) == b"READY=1"


@pytest.mark.parametrize("address", ["", "vsock:2:1234", "/gone/notify"])
def test_unusable_notify_socket_is_ignored(monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    notify_ready()
