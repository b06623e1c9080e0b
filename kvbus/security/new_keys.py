"""Making key files, and replacing keys while both the old one and the new one are accepted."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast

import zmq

from kvbus.errors import ConfigError
from kvbus.security.key_files import (
    CLIENTS_FILE,
    CLUSTER_FILE,
    FIRST_CLIENT,
    ClientKey,
    KeyPair,
    client_grants,
    client_key,
    cluster_keys,
    read_table,
)
from kvbus.system.text_files import decoded

_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
_OF_THE_CLUSTER = "# Every node of the cluster has this file, and nobody else.\n"
_OF_THE_CLIENTS = "# Who may use the cluster, and what for. No secrets; nodes read it again when it changes.\n"
_SECRET_MODE, _PUBLIC_MODE = 0o600, 0o644


def make_cluster(folder: Path) -> None:
    """Make the cluster's key and that of the first client, ``admin``.

    Raises:
        ConfigError: there are keys already.
        OSError: a file cannot be written; none is left.
    """
    for name in (CLUSTER_FILE, CLIENTS_FILE, f"{FIRST_CLIENT}.key"):
        if (folder / name).exists():
            raise ConfigError(f"{folder / name} is there already; name a client to make a key for, or another --keys")
    is_new = not folder.exists()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        _write_own(folder, [_new_pair()])
        _write(folder / CLIENTS_FILE, _OF_THE_CLIENTS, _PUBLIC_MODE)
        add_client(folder, FIRST_CLIENT, "admin", ())
    except BaseException:
        # With half of them nothing could be made here, neither these nor others.
        for name in (CLUSTER_FILE, CLIENTS_FILE):
            (folder / name).unlink(missing_ok=True)
        if is_new:
            with suppress(OSError):
                folder.rmdir()
        raise


def add_client(folder: Path, name: str, role: str, keyspaces: Sequence[str]) -> Path:
    """Make a key for a new client, and put it on the nodes' list; return the client's file.

    Raises:
        ConfigError: there is such a client, or it cannot have this name, role or these keyspaces.
        OSError: a file cannot be written.
    """
    clients = folder / CLIENTS_FILE
    if not _NAME.fullmatch(name) or name == Path(CLUSTER_FILE).stem:
        raise ConfigError(f"{name!r} is no client's name; use 1 to 64 of A-Z a-z 0-9 _ - (but not cluster)")
    if name in read_table(clients):
        raise ConfigError(f"{clients} has a client {name} already; --replace makes a new key for it")
    if (folder / f"{name}.key").exists():
        raise ConfigError(
            f"{folder / name}.key is there already, and {clients} has no client {name}; move it away first"
        )
    own = _new_pair()
    only = f"keyspaces = [{', '.join(map(_quoted, keyspaces))}]\n" if keyspaces else ""
    entry = f'\n[{name}]\nkey = "{own.public.decode()}"\nrole = "{role}"\n{only}'
    return _give_key(folder, name, own, _text(clients).rstrip("\n") + "\n" + entry)


def replace_client_key(folder: Path, name: str) -> Path:
    """Make another key for a client; the old one is accepted until it is dropped. Return the client's file.

    Raises:
        ConfigError: there is no such client.
        OSError: a file cannot be written.
    """
    clients, keys = folder / CLIENTS_FILE, _keys_of(folder, name)
    own, text = _new_pair(), _text(clients)
    before, after = f'"{keys[0]}"', f'"{own.public.decode()}", "{keys[0]}"'
    return _give_key(folder, name, own, text.replace(before, after if len(keys) > 1 else f"[{after}]", 1))


def drop_old_client_keys(folder: Path, name: str) -> int:
    """Have only a client's newest key accepted; return how many others there were.

    Raises:
        ConfigError: there is no such client.
        OSError: the list cannot be written.
    """
    clients, keys = folder / CLIENTS_FILE, _keys_of(folder, name)
    text = _text(clients)
    for key in keys[1:]:
        text = re.sub(rf',\s*"{re.escape(key)}"', "", text, count=1)
    _write_clients(folder, text)
    return len(keys) - 1


def replace_cluster_key(folder: Path) -> None:
    """Make another key for the nodes; the old one is accepted until it is dropped.

    Raises:
        ConfigError: a file cannot be read.
        OSError: one cannot be written.
    """
    _write_cluster(folder, [_new_pair(), *cluster_keys(folder)])


def drop_old_cluster_keys(folder: Path) -> int:
    """Have only the nodes' newest key accepted; return how many others there were.

    Raises:
        ConfigError: a file cannot be read.
        OSError: one cannot be written.
    """
    pairs = cluster_keys(folder)
    _write_cluster(folder, pairs[:1])
    return len(pairs) - 1


def _write_cluster(folder: Path, pairs: Sequence[KeyPair]) -> None:
    """Write the cluster's keys in place of others, and tell the clients' files beside them."""
    servers, before = tuple(pair.public for pair in pairs), {pair.public for pair in cluster_keys(folder)}
    clients = {path: client_key(path) for path in folder.glob("*.key") if path.name != CLUSTER_FILE}
    _write_own(folder, pairs)
    for path, key in clients.items():
        # People keep files for other clusters in the same folder.
        if before.intersection(key.servers):
            _write_client(path, ClientKey(servers, key.own))


def _write_own(folder: Path, pairs: Sequence[KeyPair]) -> None:
    _write(folder / CLUSTER_FILE, f"{_OF_THE_CLUSTER}secret = {_listed([pair.secret for pair in pairs])}\n")


def _give_key(folder: Path, name: str, own: KeyPair, clients: str) -> Path:
    """Write a client's new key, and the nodes' list with it: in this order, so that no key is lost that they know."""
    path = folder / f"{name}.key"
    servers = tuple(pair.public for pair in cluster_keys(folder))
    fresh = path.with_suffix(".key.new")
    _write_client(fresh, ClientKey(servers, own), name)
    try:
        _write_clients(folder, clients)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise
    fresh.replace(path)
    return path


def _write_client(path: Path, key: ClientKey, name: str = "") -> None:
    name = name or path.stem
    _write(
        path,
        f"# Whoever has this file is the client {name}. ZeroMQ's options: curve_serverkey, curve_publickey,\n"
        f"# curve_secretkey.\nserver = {_listed(key.servers)}\n"
        f'public = "{key.own.public.decode()}"\nsecret = "{key.own.secret.decode()}"\n',
    )


def _write_clients(folder: Path, text: str) -> None:
    """Write the list of clients anew, unless nodes could not read it."""
    # It may be a link to where people keep it under version control.
    path = (folder / CLIENTS_FILE).resolve()
    fresh = path.with_name(f"{path.name}.new")
    _write(fresh, text, _PUBLIC_MODE)
    try:
        client_grants(fresh.parent, fresh.name)
    except ConfigError as error:
        fresh.unlink()
        raise ConfigError(str(error).replace(str(fresh), str(path))) from None
    fresh.replace(path)


def _write(path: Path, text: str, mode: int = _SECRET_MODE) -> None:
    """Write a file that nobody sees half of, or with other rights."""
    fresh = path.with_name(f"{path.name}.tmp")
    fresh.unlink(missing_ok=True)
    try:
        with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8") as file:
            file.write(text)
        fresh.replace(path)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise


def _keys_of(folder: Path, name: str) -> list[str]:
    path = folder / CLIENTS_FILE
    client_grants(folder)
    table = read_table(path).get(name)
    if table is None:
        raise ConfigError(f"{path} has no client {name}; there are: {', '.join(read_table(path))}")
    key = cast("Mapping[str, object]", table)["key"]
    keys = [str(each).strip() for each in cast("list[object]", key if isinstance(key, list) else [key])]
    if f'"{keys[0]}"' not in _text(path):
        raise ConfigError(f'{path}: write the key of [{name}] as "{keys[0]}", in double quotes and without spaces')
    return keys


def _text(path: Path) -> str:
    return decoded(path.read_bytes())


def _new_pair() -> KeyPair:
    return KeyPair(*zmq.curve_keypair())


def _listed(keys: Sequence[bytes]) -> str:
    quoted = [f'"{key.decode()}"' for key in keys]
    return quoted[0] if len(quoted) == 1 else f"[{', '.join(quoted)}]"


def _quoted(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9_.-]{1,64}", name):
        raise ConfigError(f"{name!r} is no keyspace's name; use 1 to 64 of A-Z a-z 0-9 _ . -")
    return f'"{name}"'
