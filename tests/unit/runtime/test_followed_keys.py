"""A node reloads its credentials files when they change."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import zmq

from kvbus.runtime.transport.authentication import Authenticator
from kvbus.security.new_keys import make_cluster, replace_cluster_key


def test_key_file_is_reloaded_once_its_permissions_are_fixed(tmp_path: Path) -> None:
    keys, logged = tmp_path / "keys", list[str]()
    make_cluster(keys)

    def log(event: str, _fields: Mapping[str, object]) -> None:
        logged.append(event)

    with zmq.Context() as context:
        node = Authenticator(context, keys, log)
        try:
            replace_cluster_key(keys)
            (keys / "cluster.key").chmod(0o644)
            node.poll(10, lambda: 1)
            assert logged == ["keys_not_read"]
            (keys / "cluster.key").chmod(0o600)
            node.poll(20, lambda: 1)
            assert logged == ["keys_not_read", "keys_read"]
            assert len(node.keys.pairs) == 2
        finally:
            node.close()
