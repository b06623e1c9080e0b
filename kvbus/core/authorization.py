"""What a client may do: decided once for each key, looked up with each message."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType

from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import Unauthorized

# Clients introduce themselves and learn where keys lie before anything else; kvbus status asks for faults in force.
_ANYBODY = frozenset({"hello", "ping", "topology", "stats", "admin.faults"})
_READS = _ANYBODY | {"get", "mget", "scan", "watch"}
_WRITES = _READS | {"put", "mput", "delete", "cas", "incr", "update"}
ROLES: Mapping[str, Collection[str]] = MappingProxyType({"read": _READS, "write": _WRITES, "admin": _WRITES})
"""The operations of each role; an admin also has all that begin with ``admin.``."""
_SHOWN = 64
WITHDRAWN = "withdrawn"
"""The ``cause`` of a refusal that a new connection, with the key that the client has by now, may mend."""


class Grant:
    """What the client ``name`` may do: the operations of its role, in ``keyspaces`` or, where that is None, in all."""

    __slots__ = ("_operations", "keyspaces", "name", "role")

    def __init__(self, name: str, role: str, keyspaces: Collection[str] | None = None) -> None:
        self.name = name
        self.role = role
        self.keyspaces = keyspaces
        self._operations = ROLES[role]

    def check(self, op: str, fields: Mapping[str, object]) -> None:
        """Let an operation pass.

        Raises:
            Unauthorized: it is not this client's to do; the message says who may.
        """
        if op not in self._operations and not (self.role == "admin" and op.startswith("admin.")):
            needed = next((role for role in ("read", "write") if op in ROLES[role]), "admin")
            raise Unauthorized(f"{self.name} has the role {self.role}, and {op[:_SHOWN]} needs {needed}")
        if self.keyspaces is not None and op not in _ANYBODY:
            keyspace = fields.get("ks", DEFAULT_KEYSPACE)
            if keyspace not in self.keyspaces:
                allowed = ", ".join(self.keyspaces)
                raise Unauthorized(f"{self.name} may use {allowed}, not the keyspace {str(keyspace)[:_SHOWN]!r}")


class Withdrawn(Grant):
    """What a client may do whose key was taken off the list while it was connected: be told so."""

    def __init__(self) -> None:
        super().__init__("?", "read", ())

    def check(self, op: str, fields: Mapping[str, object]) -> None:
        """Refuse all but an introduction.

        Raises:
            Unauthorized: always.
        """
        if op != "hello":
            raise Unauthorized("this client's key was withdrawn; ask for a new one", details={"cause": WITHDRAWN})
