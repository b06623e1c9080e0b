"""A node reloads its credentials files when they change."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import zmq

from kvbus.runtime.transport.authentication import Authenticator
from kvbus.security.new_keys import drop_old_cluster_keys, make_cluster, replace_cluster_key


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


def test_members_may_try_the_old_server_key_shortly_after_it_was_dropped(tmp_path):
    keys, counts = tmp_path / "keys", []
    make_cluster(keys)
    replace_cluster_key(keys)
    with zmq.Context() as context:
        node = Authenticator(context, keys, lambda event, fields: None)
        try:
            drop_old_cluster_keys(keys)
            for now in (1000, 1005, 1060):
                node.poll(now, lambda: 1)
                node.handshake_failed("gossip", zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC)
                counts.append(node.refused["gossip", "wrong server key"])
        finally:
            node.close()
    assert counts == [0, 0, 1]
