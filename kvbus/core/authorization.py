"""Role-based authorization. Permissions are resolved once per client credential and checked for each message."""

from collections.abc import Collection, Mapping
from types import MappingProxyType

from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.operations import OPERATIONS
from kvbus.errors import Unauthorized

_OPEN_OPERATIONS = frozenset(name for name, spec in OPERATIONS.items() if spec.role == "any")
_READS = _OPEN_OPERATIONS | {name for name, spec in OPERATIONS.items() if spec.role == "read"}
_WRITES = _READS | {name for name, spec in OPERATIONS.items() if spec.role == "write"}
ROLES: Mapping[str, Collection[str]] = MappingProxyType({"read": _READS, "write": _WRITES, "admin": _WRITES})
"""The operations that each role permits. The admin role also permits every operation that starts with ``admin.``."""
_MAX_SHOWN_CHARACTERS = 64
WITHDRAWN = "withdrawn"
"""The ``cause`` of a rejection for revoked credentials. Reconnecting with newer credentials may succeed."""


class Grant:
    """The permissions of the client ``name``.

    The client has ``role`` in each of ``keyspaces``. If ``keyspaces`` is None, it has the role in all keyspaces.
    """

    __slots__ = ("_operations", "keyspaces", "name", "role")

    def __init__(self, name: str, role: str, keyspaces: Collection[str] | None = None) -> None:
        self.name = name
        self.role = role
        self.keyspaces = keyspaces
        self._operations = ROLES[role]

    def check(self, op: str, fields: Mapping[str, object]) -> None:
        """Check that the client may perform the operation.

        Raises:
            Unauthorized: The client's role or keyspaces do not permit it. The message names the requirement.
        """
        if (
            op not in self._operations
            and not (self.role == "admin" and op.startswith("admin."))
            and not _only_reads(op, fields)
        ):
            needed = next((role for role in ("read", "write") if op in ROLES[role]), "admin")
            raise Unauthorized(f"{self.name} has the role {self.role}, and {op[:_MAX_SHOWN_CHARACTERS]} needs {needed}")
        if "restore" in fields and self.role != "admin":
            raise Unauthorized(f"{self.name} has the role {self.role}, and the field restore needs admin")
        if self.keyspaces is not None and op not in _OPEN_OPERATIONS:
            keyspace = fields.get("ks", DEFAULT_KEYSPACE)
            if keyspace not in self.keyspaces:
                allowed = ", ".join(self.keyspaces)
                raise Unauthorized(
                    f"{self.name} may use {allowed}, not the keyspace {str(keyspace)[:_MAX_SHOWN_CHARACTERS]!r}"
                )


def _only_reads(op: str, fields: Mapping[str, object]) -> bool:
    names = OPERATIONS[op].write_fields if op in OPERATIONS else ()
    return bool(names) and not any(fields.get(name) for name in names)


class RevokedGrant(Grant):
    """The permissions of a client whose credentials were revoked while it was connected."""

    def __init__(self) -> None:
        super().__init__("?", "read", ())

    def check(self, op: str, fields: Mapping[str, object]) -> None:
        """Reject every operation except ``hello``.

        Raises:
            Unauthorized: The operation is not ``hello``.
        """
        if op != "hello":
            raise Unauthorized(
                "this client's credentials were withdrawn; request new ones", details={"cause": WITHDRAWN}
            )
