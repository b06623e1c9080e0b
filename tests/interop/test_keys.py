"""Clients in other languages authenticate to a secured cluster with ZeroMQ's CURVE options."""

from pathlib import Path

import pytest

from kvbus.security.key_files import client_key
from tests.interop.foreign_client import LANGUAGES, ForeignClient
from tests.live.local_cluster import local_cluster


def test_client_with_credentials_writes_and_reads(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    commands = [request.getfixturevalue(f"{language}_program") for language in LANGUAGES]
    with local_cluster(tmp_path, nodes=1, secure=True) as cluster:
        for command in commands:
            client = ForeignClient(command, cluster.node("n1").client, key=client_key(tmp_path / "keys" / "admin.key"))
            client.put(b"k", b"v")
            assert client.get(b"k")[0] == [b"v"]
            client.close()
