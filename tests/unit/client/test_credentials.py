"""The credentials that a client presents each time it connects."""

from pathlib import Path

import pytest
import zmq

from kvbus.client.transport.credentials import Credentials
from kvbus.security.new_keys import make_cluster


def test_relative_key_path_survives_a_change_of_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_cluster(tmp_path / "keys")
    monkeypatch.chdir(tmp_path / "keys")
    credentials = Credentials("admin.key")
    monkeypatch.chdir(tmp_path)
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        credentials.apply_to(socket)
        assert socket.getsockopt(zmq.MECHANISM) == zmq.CURVE
