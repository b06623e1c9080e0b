"""A node reloads its credentials files when they change."""

from collections.abc import Mapping
from pathlib import Path

import pytest
import zmq

from kvbus.runtime.transport.authentication import Authenticator
from kvbus.security.new_keys import add_client, drop_old_cluster_keys, make_cluster, replace_cluster_key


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


@pytest.fixture
def node(tmp_path):
    make_cluster(tmp_path)
    add_client(tmp_path, "shop", "write", ["cart", "bank"])
    with zmq.Context() as context:
        authenticator = Authenticator(context, tmp_path, lambda event, fields: None)
        yield authenticator
        authenticator.close()


def stats_at(node, now):
    node.poll(now, lambda: 1)
    return {name.removeprefix("access_rules_"): value for name, value in node.stats().items()}


@pytest.mark.parametrize(
    ("old", "new", "effect"),
    [
        ('"write"', '"reed"', "unreadable"),
        ("[shop]", "[shop", "unreadable"),
        ('"write"', '"read"', "other rules"),
        ('"cart", "bank"', '"cart"', "other rules"),
        ('keyspaces = ["cart", "bank"]', "", "other rules"),
        ('"cart", "bank"', '"bank", "cart"', "none"),
        ("[shop]", "# A comment\r\n[renamed]", "none"),
    ],
)
def test_statistics_describe_the_rules_in_force(node, tmp_path, old, new, effect):
    path, first = tmp_path / "clients.toml", stats_at(node, 100)
    path.write_text(path.read_text().replace(old, new))
    stats_at(node, 110)
    stats = stats_at(node, 130)
    assert (stats["unreadable"], stats["digest"] != first["digest"]) == (
        effect == "unreadable",
        effect == "other rules",
    )
    assert stats["age_seconds"] == (20 if effect == "other rules" else 30)


def test_read_that_fails_for_a_passing_reason_is_repeated(node, tmp_path, monkeypatch):
    def fail(path, mode):
        raise OSError(24, "Too many open files")

    first = stats_at(node, 100)
    add_client(tmp_path, "other", "read", ())
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", fail)
        assert stats_at(node, 110)["unreadable"]
    stats = stats_at(node, 120)
    assert (stats["unreadable"], stats["digest"] == first["digest"]) == (0, False)
