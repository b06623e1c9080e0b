"""What a caller may ask for beside keys and values, and the checks that need no node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypedDict

from kvbus.core.request import MAX_DEADLINE_MS
from kvbus.errors import BadRequest

Options = tuple[tuple[str, object], ...]
"""Request fields in a fixed order; hashable, so that operations that share them can share a frame."""

PLAIN: Options = ()
_NUMBERS = (int, float)


class WriteOptions(TypedDict, total=False):
    """Options of put and delete; None means the keyspace's default.

    ``w``, ``pw``: how many replicas (``pw``: primaries) must acknowledge. ``cl``: a level instead (``one``, ``quorum``,
    ``all``, ``local_one``, ``local_quorum``, ``each_quorum``). ``ttl_ms``: expiry, from now (not for delete).
    ``receipt``: tell what the reply is worth. ``deadline_ms``: how long to wait. ``keyspace``: another one than the
    client's own.
    """

    w: int | None
    pw: int | None
    cl: str | None
    ttl_ms: int | None
    receipt: bool
    deadline_ms: int | None
    keyspace: str | None


class ReadOptions(TypedDict, total=False):
    """Options of get and scan; None means the keyspace's default.

    ``r``, ``pr``: how many replicas (``pr``: primaries) must answer. ``cl``: a level instead, as in
    :class:`WriteOptions`. ``receipt``: tell what the reply is worth. ``explain``: tell the request's way, not for
    scan. ``stale``: in a CP keyspace any replica may answer, with what it has.
    ``deadline_ms``: how long to wait. ``keyspace``: another one than the client's own.
    """

    r: int | None
    pr: int | None
    cl: str | None
    receipt: bool
    explain: bool
    stale: bool
    deadline_ms: int | None
    keyspace: str | None


class GetOptions(ReadOptions, total=False):
    """Options of get: those of :class:`ReadOptions`. ``with_ttl``: tell how long the values live on."""

    with_ttl: bool


class CasOptions(TypedDict, total=False):
    """Options of cas: some of :class:`WriteOptions`."""

    ttl_ms: int | None
    receipt: bool
    deadline_ms: int | None
    keyspace: str | None


class IncrementOptions(TypedDict, total=False):
    """Options of incr. ``ttl_ms``: expiry of a key that this makes; one that is there keeps its own."""

    ttl_ms: int | None
    deadline_ms: int | None
    keyspace: str | None


class TouchOptions(TypedDict, total=False):
    """Options of touch."""

    deadline_ms: int | None
    keyspace: str | None


class NodeOptions(TypedDict, total=False):
    """Options of requests about a node; ``deadline_ms``: how long to wait."""

    deadline_ms: int | None


class Terms(NamedTuple):
    """The keyspace, the deadline and the further request fields of one operation."""

    keyspace: str
    deadline_ms: int
    options: Options

    def beside(self, fields: Options) -> Terms:
        """Return these terms with further request fields."""
        return Terms(self.keyspace, self.deadline_ms, (*self.options, *fields)) if fields else self


def terms(own: Terms, asked: Mapping[str, object], allowed: frozenset[str], operation: str) -> Terms:
    """Return ``own`` with what the caller asked for; ``allowed`` names the options of ``operation``.

    Raises:
        TypeError: an option has a name that the operation does not take, or a value of the wrong type.
        UnicodeEncodeError: a text has no UTF-8.
        BadRequest: a number is none that a request can carry.
    """
    for name in asked:
        if name not in allowed:
            raise TypeError(f"{operation}() takes no option {name!r}; it takes {', '.join(sorted(allowed))}")
    keyspace = asked.get("keyspace") or own.keyspace
    deadline_ms = asked.get("deadline_ms")
    if deadline_ms is None:
        deadline_ms = own.deadline_ms
    if type(keyspace) is not str or type(deadline_ms) is not int or deadline_ms < 1:
        raise TypeError("keyspace must be a str and deadline_ms a positive int")
    if deadline_ms > MAX_DEADLINE_MS:
        raise BadRequest(f"deadline_ms must be an integer from 1 to {MAX_DEADLINE_MS}")
    for name, value in asked.items():
        # What cannot be encoded would hold up everything that is sent with it.
        if isinstance(value, str):
            value.encode()
        elif not isinstance(value, _NUMBERS) and value is not None:
            raise TypeError(f"{name} must be a number or str, not {type(value).__name__}")
        if type(value) is int and not 0 <= value < 1 << 64:
            raise BadRequest(f"{name} must be an unsigned integer of 64 bits")
    fields = [
        (name, value)
        for name, value in sorted(asked.items())
        if value is not None and value is not False and name not in ("keyspace", "deadline_ms")
    ]
    return Terms(keyspace, deadline_ms, (*own.options, *fields))


def client_terms(keyspace: str, deadline_ms: int) -> Terms:
    """Return what holds where an operation of a client says nothing else; raise as :func:`terms`."""
    # A whole float is taken, too.
    return terms(Terms(keyspace, int(deadline_ms), PLAIN), {"keyspace": keyspace}, READ_OPTIONS, "Client")


def bytes_only(value: object, what: str) -> bytes:
    """Return ``value`` if it is bytes.

    Raises:
        TypeError: it is not.
    """
    if type(value) is bytes:
        return value
    raise TypeError(f"{what} must be bytes, not {type(value).__name__}")


def to_bytes(value: object, what: str) -> bytes:
    """Return a key or value as it is stored: bytes as they are, text as UTF-8.

    Raises:
        TypeError: it is neither.
    """
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        return value.encode()
    raise TypeError(f"{what} must be bytes or str, not {type(value).__name__}")


WRITE_OPTIONS = frozenset(WriteOptions.__annotations__)
DELETE_OPTIONS = WRITE_OPTIONS - {"ttl_ms"}
CAS_OPTIONS = frozenset(CasOptions.__annotations__)
INCREMENT_OPTIONS = frozenset(IncrementOptions.__annotations__)
GET_OPTIONS = frozenset(ReadOptions.__annotations__) | {"with_ttl"}
READ_OPTIONS = frozenset(ReadOptions.__annotations__)
NODE_OPTIONS = frozenset(NodeOptions.__annotations__)
