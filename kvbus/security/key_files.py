"""Parsing of credentials files. Keys are 40 characters of Z85, the form that libzmq's CURVE options accept.

- ``cluster.key`` contains the cluster's ``secret``, which only the nodes have. During a key rotation it contains two
  keys. The first is used, and the second is still accepted.
- ``clients.toml`` has a table for each client with its public ``key`` (several during a rotation), its ``role`` and
  optionally the ``keyspaces`` that it is restricted to. The file contains no secrets. Nodes reload it when it changes.
- ``NAME.key`` contains a client's credentials: the cluster's public key ``server``, and the client's own ``public`` and
  ``secret`` keys.

The readers raise ``ConfigError`` if a file cannot be used, and the message says how to fix it.
Source: docs/operations/security.md.
"""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, cast

import zmq

from kvbus.core.authorization import ROLES, Grant
from kvbus.errors import ConfigError
from kvbus.system.shell_quoting import shell_word
from kvbus.system.text_files import settings_text

CLUSTER_FILE, CLIENTS_FILE = "cluster.key", "clients.toml"
KEY_LENGTH = 40
FIRST_CLIENT = "admin"
"""The name of the client that is created together with the cluster key."""
_INLINE = "the text in KVBUS_KEY or key"
_SEPARATOR = re.compile(r"""(?:\\[rn]|\s)++((?=(?:server|public|secret)\s*=\s*["'\[]|$))?""")
"""It matches each run of spaces once. Its group takes part if a field or the end of the text follows."""
_CLIENT_FIELDS = ("key", "role", "keyspaces")
# Permission bits that a secret file must not have. A file that root owns may be readable by its group, because
# orchestrators mount secrets that way.
_FORBIDDEN_BITS, _FORBIDDEN_BITS_IF_ROOT_OWNED = 0o077, 0o037


class KeyPair(NamedTuple):
    """A CURVE key pair in Z85."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"KeyPair(public={self.public!r}, secret=***)"


class ClientKey(NamedTuple):
    """A client's key pair, and the cluster's public keys that the client accepts."""

    servers: tuple[bytes, ...]
    pair: KeyPair


def cluster_keys(folder: Path) -> tuple[KeyPair, ...]:
    """Read the cluster's key pairs. The active pair is first."""
    path = folder / CLUSTER_FILE
    return tuple(_pair(path, secret) for secret in _keys(path, read_secret(path), "secret"))


def client_grants(folder: Path, name: str = CLIENTS_FILE) -> dict[bytes, Grant]:
    """Read the file ``name``, and return a mapping from each client's public key to its permissions."""
    path = folder / name
    grants: dict[bytes, Grant] = {}
    for client, table in read_table(path).items():
        if not isinstance(table, Mapping):
            raise ConfigError(f"{path}: {client} is outside a table; start with a client's name, such as [shop]")
        grant = _grant(path, client, cast("Mapping[str, object]", table))
        for key in _keys(path, cast("Mapping[str, object]", table), "key", f"[{client}] "):
            other = grants.setdefault(key, grant)
            if other is not grant:
                raise ConfigError(
                    f"{path}: [{other.name}] and [{client}] have the same key; generate a new key for one"
                )
    if not grants:
        # Reject an empty file, because it may be only partly written.
        raise ConfigError(f"{path} names no client; kvbus keygen NAME adds one")
    return grants


def client_key(path: Path) -> ClientKey:
    """Read a client's credentials file."""
    return _client_key(path, read_secret(path))


def checked_key_path(path: Path) -> Path:
    """Return the path in a client's setting ``key`` if messages may quote it, because it is certainly not a secret.

    Raises:
        ConfigError: The setting names no file and does not end like one. The message does not quote it.
    """
    if path.suffix == ".key":
        return path
    try:
        path.stat()
    except (OSError, ValueError) as error:
        cause = "is in a directory that this user cannot read" if isinstance(error, PermissionError) else "is missing"
        raise ConfigError(
            f"the credentials file in KVBUS_KEY or key {cause}; give the path of a file from kvbus keygen, or all of "
            "that file's contents"
        ) from None
    return path


def is_inline(setting: str) -> bool:
    """Return whether a client's setting ``key`` holds the contents of a credentials file instead of its path."""
    return re.search(r"""secret\s*=\s*["'\[\\]|secret = """, setting) is not None


def inline_client_key(text: str) -> ClientKey:
    r"""Parse the contents of a client's credentials file. Spaces or ``\n`` may have replaced its line breaks.

    Raises:
        ConfigError: The text cannot be used. The message does not quote it.
    """
    import tomllib

    lines = _SEPARATOR.sub(lambda match: match[0] if match[1] is None else "\n", text.lstrip("\ufeff"))
    try:
        return _client_key(_INLINE, tomllib.loads(lines))
    except ValueError, RecursionError:
        raise ConfigError(f"{_INLINE} is not valid TOML; give it the file's contents, including all quotes") from None


def _client_key(source: Path | str, table: Mapping[str, object]) -> ClientKey:
    if "server" not in table:
        raise ConfigError(f"{source} is not a client's credentials file; kvbus keygen NAME creates one")
    return ClientKey(tuple(_keys(source, table, "server")), _pair(source, _keys(source, table, "secret")[0]))


def read_table(path: Path) -> Mapping[str, object]:
    """Read a TOML file.

    This function does not use the configuration loader, because clients would then have to import pydantic.
    """
    import tomllib

    try:
        return tomllib.loads(settings_text(path))
    except FileNotFoundError:
        raise ConfigError(f"there is no file {path}; copy it there, or create it with kvbus keygen") from None
    except PermissionError:
        uid = f" (uid {os.geteuid()})" if hasattr(os, "geteuid") else ""
        raise ConfigError(
            f"{path} cannot be read by the current user{uid}; give that user access to the file and its directory"
        ) from None
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None


def _grant(path: Path, name: str, table: Mapping[str, object]) -> Grant:
    for key in table:
        if key not in _CLIENT_FIELDS:
            raise ConfigError(f"{path}: [{name}] {key} is unknown; valid fields: {', '.join(_CLIENT_FIELDS)}")
    role, keyspaces = table.get("role"), table.get("keyspaces")
    if not isinstance(role, str) or role not in ROLES:
        raise ConfigError(f"{path}: [{name}] role must be one of {', '.join(ROLES)}")
    if keyspaces is None:
        return Grant(name, role)
    if role == "admin":
        raise ConfigError(f"{path}: [{name}] keyspaces: an admin may use all keyspaces; remove it or change the role")
    if not isinstance(keyspaces, list) or not all(isinstance(each, str) for each in cast("list[object]", keyspaces)):
        raise ConfigError(f'{path}: [{name}] keyspaces must be a list of names, such as ["cart"]')
    return Grant(name, role, tuple(cast("list[str]", keyspaces)))


def read_secret(path: Path) -> Mapping[str, object]:
    """Read a TOML file that contains a secret. Refuse it if other users can read it."""
    table = read_table(path)
    if not hasattr(os, "geteuid"):
        # Windows has access control lists, and reports every file as readable by all.
        return table
    status = path.stat()
    if status.st_mode & (_FORBIDDEN_BITS if status.st_uid or not os.geteuid() else _FORBIDDEN_BITS_IF_ROOT_OWNED):
        raise ConfigError(f"{path} can be read by others; restrict it with: chmod 600 {shell_word(path)}")
    return table


def _keys(path: Path | str, table: Mapping[str, object], name: str, of: str = "") -> Sequence[bytes]:
    given = table.get(name)
    listed = cast("list[object]", given) if isinstance(given, list) else [given]
    keys = [each.strip().encode() for each in listed if isinstance(each, str)]
    if not keys or len(keys) < len(listed) or any(len(key) != KEY_LENGTH for key in keys):
        raise ConfigError(f"{path}: {of}{name} must be a key of {KEY_LENGTH} characters, as kvbus keygen generates")
    return keys


def _pair(path: Path | str, secret: bytes) -> KeyPair:
    try:
        return KeyPair(zmq.curve_public(secret), secret)
    except (zmq.ZMQError, ValueError) as error:
        raise ConfigError(f"{path}: secret is not a valid key; copy the file again") from error
