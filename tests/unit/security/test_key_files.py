"""Credentials files: creation, manual edits, and key rotation during which both keys are accepted."""

import errno
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from kvbus.errors import ConfigError
from kvbus.security.key_files import client_grants, client_key, cluster_keys
from kvbus.security.new_keys import (
    add_client,
    drop_old_client_keys,
    drop_old_cluster_keys,
    make_cluster,
    replace_client_key,
    replace_cluster_key,
)


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    """Create the credentials of a cluster and of one client."""
    make_cluster(tmp_path / "keys")
    add_client(tmp_path / "keys", "shop", "write", ["cart"])
    return tmp_path / "keys"


def test_new_client_is_listed_with_its_role_and_has_the_cluster_public_key(keys: Path) -> None:
    key = client_key(keys / "shop.key")
    grant = client_grants(keys)[key.pair.public]
    assert (grant.name, grant.role, grant.keyspaces) == ("shop", "write", ("cart",))
    assert key.servers == (cluster_keys(keys)[0].public,)
    assert client_grants(keys)[client_key(keys / "admin.key").pair.public].role == "admin"


def test_secret_files_are_readable_only_by_their_owner(keys: Path) -> None:
    modes = {path.name: path.stat().st_mode & 0o777 for path in keys.glob("[!.]*")}
    assert modes == {"admin.key": 0o600, "shop.key": 0o600, "cluster.key": 0o600, "clients.toml": 0o644}
    (keys / "shop.key").chmod(0o640)
    with pytest.raises(ConfigError, match="can be read by others; restrict it with: chmod 600"):
        client_key(keys / "shop.key")


def test_duplicates_and_invalid_names_are_rejected_without_changes(keys: Path) -> None:
    before = {path: path.read_bytes() for path in keys.iterdir()}
    with pytest.raises(ConfigError, match="already exists"):
        make_cluster(keys)
    with pytest.raises(ConfigError, match="already has a client shop; --replace"):
        add_client(keys, "shop", "read", [])
    for name in ("cluster", "a b", "a.b", "../x", ""):
        with pytest.raises(ConfigError, match="is not a valid client name"):
            add_client(keys, name, "read", [])
    with pytest.raises(ConfigError, match="is not a valid keyspace name"):
        add_client(keys, "web", "read", ['a"b'])
    assert {path: path.read_bytes() for path in keys.iterdir()} == before


def test_existing_admin_key_is_not_overwritten(keys: Path) -> None:
    for name in ("cluster.key", "clients.toml"):
        (keys / name).unlink()
    before = (keys / "admin.key").read_bytes()
    with pytest.raises(ConfigError, match=r"admin\.key already exists"):
        make_cluster(keys)
    assert (keys / "admin.key").read_bytes() == before


def test_another_clusters_key_files_are_not_modified(keys: Path, tmp_path: Path) -> None:
    ours = tmp_path / "ours"
    ours.mkdir()
    theirs = (keys / "shop.key").rename(ours / "shop.key")
    before = theirs.read_bytes()
    make_cluster(ours)
    replace_cluster_key(ours)
    with pytest.raises(ConfigError, match=r"shop\.key already exists"):
        add_client(ours, "shop", "write", [])
    assert theirs.read_bytes() == before


@pytest.mark.parametrize("room", [0, 100, 150])
def test_full_disk_leaves_no_partial_credentials(tmp_path: Path, room: int) -> None:
    with _files_of_at_most(room), pytest.raises(OSError, match="too large"):
        make_cluster(tmp_path / "keys")
    assert list(tmp_path.iterdir()) == []
    make_cluster(tmp_path / "keys")
    assert client_grants(tmp_path / "keys")


def test_full_disk_does_not_destroy_existing_keys(keys: Path) -> None:
    before = {path: path.read_bytes() for path in keys.iterdir()}
    for change in (
        replace_cluster_key,
        partial(replace_client_key, name="shop"),
        partial(drop_old_client_keys, name="shop"),
    ):
        with _files_of_at_most(100), pytest.raises(OSError, match="too large"):
            change(keys)
        assert {path: path.read_bytes() for path in keys.iterdir()} == before


@contextmanager
def _files_of_at_most(size: int) -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_client_key_rotation_accepts_both_keys_and_keeps_comments(keys: Path) -> None:
    clients = keys / "clients.toml"
    clients.write_text(clients.read_text().replace("[shop]", "# ask Ann\n[shop]  # the till"))
    seen = [client_key(keys / "shop.key").pair.public]
    for _ in range(2):
        replace_client_key(keys, "shop")
        seen.append(client_key(keys / "shop.key").pair.public)
        assert {client_grants(keys)[key].name for key in seen} == {"shop"}
    assert drop_old_client_keys(keys, "shop") == 2
    assert [key in client_grants(keys) for key in seen] == [False, False, True]
    assert drop_old_client_keys(keys, "shop") == 0
    assert "# ask Ann\n[shop]  # the till" in clients.read_text()
    assert client_grants(keys)[client_key(keys / "admin.key").pair.public].name == "admin"
    with pytest.raises(ConfigError, match="has no client web; there are: admin, shop"):
        replace_client_key(keys, "web")


def test_symlinked_client_list_stays_a_symlink(keys: Path, tmp_path: Path) -> None:
    kept = (keys / "clients.toml").rename(tmp_path / "kept.toml")
    (keys / "clients.toml").symlink_to(kept)
    add_client(keys, "web", "read", [])
    assert (keys / "clients.toml").is_symlink()
    assert "[web]" in kept.read_text()


def test_clients_accept_both_keys_during_cluster_key_rotation(keys: Path) -> None:
    (old,) = cluster_keys(keys)
    own = client_key(keys / "shop.key").pair
    replace_cluster_key(keys)
    new, kept = cluster_keys(keys)
    assert kept == old != new
    assert client_key(keys / "shop.key") == ((new.public, old.public), own)
    assert drop_old_cluster_keys(keys) == 1
    assert cluster_keys(keys) == (new,)
    assert client_key(keys / "shop.key").servers == (new.public,)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_encodings_and_line_endings_are_read(keys: Path, encoding: str) -> None:
    before = cluster_keys(keys), set(client_grants(keys)), client_key(keys / "shop.key")
    for path in keys.iterdir():
        path.write_bytes(path.read_text().replace("\n", "\r\n").encode(encoding))
    assert (cluster_keys(keys), set(client_grants(keys)), client_key(keys / "shop.key")) == before


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[shop]\nkey = "KEY"\n', r"\[shop\] role must be one of read, write, admin"),
        ('[shop]\nrole = "read"\n', r"\[shop\] key must be a key of 40 characters"),
        ('[shop]\nkey = "short"\nrole = "read"\n', r"\[shop\] key must be a key of 40 characters"),
        ('[shop]\nkey = []\nrole = "read"\n', r"\[shop\] key must be a key of 40 characters"),
        ('[shop]\nkey = "KEY"\nrole = "read"\nkeyspace = "cart"\n', r"\[shop\] keyspace is unknown; valid fields: key"),
        ('[shop]\nkey = "KEY"\nrole = "read"\nkeyspaces = "cart"\n', "must be a list of names"),
        ('[shop]\nkey = "KEY"\nrole = "admin"\nkeyspaces = ["cart"]\n', "an admin may use all"),
        ('[shop]\nkey = "KEY"\nrole = "read"\n[web]\nkey = "KEY"\nrole = "read"\n', "have the same key"),
        ('key = "KEY"\n', "key is outside a table"),
        ("[shop\n", "cannot be read"),
    ],
)
def test_invalid_client_list_is_rejected_with_the_fix(keys: Path, text: str, message: str) -> None:
    (keys / "clients.toml").write_text(text.replace("KEY", client_key(keys / "shop.key").pair.public.decode()))
    with pytest.raises(ConfigError, match=message):
        client_grants(keys)


def test_wrong_missing_or_invalid_key_file_is_reported(keys: Path) -> None:
    with pytest.raises(ConfigError, match="is not a client's credentials file"):
        client_key(keys / "cluster.key")
    with pytest.raises(ConfigError, match="there is no file"):
        client_key(keys / "web.key")
    (keys / "cluster.key").write_text(f'secret = "{"~" * 40}"\n')
    with pytest.raises(ConfigError, match="secret is not a valid key"):
        cluster_keys(keys)


def test_unreadable_key_file_error_names_the_uid(keys: Path) -> None:
    is_root = os.geteuid() == 0
    (keys / "cluster.key").chmod(0)
    if is_root:
        os.seteuid(65534)
    try:
        with pytest.raises(ConfigError, match=r"cluster\.key cannot be read by the current user \(uid \d+\)"):
            cluster_keys(keys)
    finally:
        if is_root:
            os.seteuid(0)


def test_client_key_rotation_can_be_repeated(keys: Path) -> None:
    for _ in range(3):
        replace_client_key(keys, "shop")
        assert drop_old_client_keys(keys, "shop") == 1
        valid = [key for key, grant in client_grants(keys).items() if grant.name == "shop"]
        assert valid == [client_key(keys / "shop.key").pair.public]


@pytest.mark.parametrize(
    ("owner", "secret_mode"), [(65534, 0o600), (0, 0o640)], ids=["node's own", "root's for a group"]
)
@pytest.mark.parametrize(
    "change",
    [
        replace_cluster_key,
        drop_old_cluster_keys,
        partial(replace_client_key, name="shop"),
        partial(drop_old_client_keys, name="shop"),
        partial(add_client, name="other", role="read", keyspaces=()),
    ],
)
def test_files_that_root_replaces_stay_readable_for_their_users(keys, monkeypatch, change, owner, secret_mode):
    # Ownership is imitated, so that the test needs no privileges.
    owners, real_stat = {}, Path.stat
    for path in keys.iterdir():
        path.chmod(secret_mode if path.suffix == ".key" else 0o644)
        owners[path.stat().st_ino] = owner, 65534
        os.link(path, keys.parent / path.name)

    def stat(path, **options):
        status = real_stat(path, **options)
        return os.stat_result((*status[:4], *owners.get(status.st_ino, (0, 0)), *status[6:]))

    def access():
        return {path.name: (each.st_uid, each.st_gid, each.st_mode) for path in keys.iterdir() for each in [stat(path)]}

    monkeypatch.setattr(Path, "stat", stat)
    monkeypatch.setattr(os, "geteuid", lambda: 65534)
    monkeypatch.setattr(os, "fchown", lambda descriptor, *ids: owners.update({os.fstat(descriptor).st_ino: ids}))
    before, umask = access(), os.umask(0o077)
    try:
        change(keys)
    finally:
        os.umask(umask)
    assert access().items() >= before.items()


@pytest.mark.parametrize("code", [errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP])
def test_a_file_is_replaced_even_if_its_owner_cannot_be_kept(keys, monkeypatch, code):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fchown", refuse)
    assert add_client(keys, name="other", role="read", keyspaces=()).stat().st_mode & 0o777 == 0o600
