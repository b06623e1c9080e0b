"""The messages between the gateway and a script worker, and the limits of a script.

A frame is a length and a CBOR array. Unlike ``pickle``, that format cannot make its reader run code.
"""

from collections.abc import Mapping, Sequence
from dataclasses import fields
from operator import attrgetter
from struct import Struct
from typing import Any, NamedTuple, cast

import cbor2

from kvbus.gateway.redis.view import Entry

CPU_LIMIT_MS = 250
ELAPSED_LIMIT_MS = 750
"""This limit applies first only if the machine is overloaded."""
MEMORY_LIMIT_BYTES = 64 << 20
MAX_FRAME_BYTES = 16 << 20
LENGTH = Struct("<I")

LIMIT_KIND = "script_limit"
TIME_EXCEEDED = (
    f"the script has taken more than {CPU_LIMIT_MS} ms of CPU time or {ELAPSED_LIMIT_MS} ms in all, "
    "and nothing was written; split its work"
)
MEMORY_EXCEEDED = f"the script needs more than {MEMORY_LIMIT_BYTES} bytes of memory, and nothing was written"
FRAME_EXCEEDED = (
    f"the script's keys, or its reply and its writes, have more than {MAX_FRAME_BYTES} bytes, and nothing was written"
)

# A script needs a CP keyspace, which commits the final state of an entry and does not use its updates.
_ENTRY_FIELDS = tuple(each.name for each in fields(Entry) if each.name not in ("updates", "draft"))
_entry_values = attrgetter(*_ENTRY_FIELDS)


class LimitExceeded(Exception):
    """A script has exceeded a limit. The argument is the message for the client."""


class Request(NamedTuple):
    """One run of a script.

    Attributes:
        keys: The declared keys, or None if the script is only compiled.
        seed: The seed of ``math.random`` and of the commands that choose members.
        write_error: The error, with its code, for each command that writes. It is empty if writes are allowed.
        keyspace: The fields of ``KeyspaceInfo``.
        entries: The result of :func:`pack_entry` for each key that the script is known to use.
        other_keys: The keys of the script's transaction. The script may use them with every placement.
        guesses: Whether the run guesses the values of the keys that ``entries`` lacks.
    """

    source: bytes
    sha: bytes
    keys: list[bytes] | None
    arguments: list[bytes]
    seed: int
    is_resp3: bool
    write_error: str
    keyspace: Sequence[Any]
    entries: Mapping[bytes, Sequence[Any]]
    now_ms: int
    other_keys: Sequence[bytes] = ()
    guesses: bool = False


class Result(NamedTuple):
    """The outcome of a run.

    Attributes:
        reply: The encoded reply.
        entries: The entries that the script has observed or changed.
        undeclared: The keys that the script used although the request lacks them. If there are any, the run is void.
        refusals: The kind and the message of the first refusal of each kind, even if the script has caught it.
        is_last: Whether the worker must be replaced, so that the system gets its memory back.
        has_failed: Whether a void run has ended with an error of the script, so that it may have missed further keys.
        is_invalid: Whether the script does not compile.
    """

    reply: bytes
    entries: Mapping[bytes, Sequence[Any]]
    undeclared: Sequence[bytes] = ()
    refusals: Sequence[Sequence[str]] = ()
    is_last: bool = False
    has_failed: bool = False
    is_invalid: bool = False


def pack_entry(entry: Entry) -> list[Any]:
    entry.freeze()
    return list(_entry_values(entry))


def unpack_entry(values: Sequence[Any]) -> Entry:
    by_name = dict(zip(_ENTRY_FIELDS, values, strict=True))
    if type(value := by_name["value"]) is set:
        by_name["value"] = frozenset(cast("set[bytes]", value))
    return Entry(**by_name)


def frame(message: Request | Result) -> bytes:
    """Encode a message, or raise ``LimitExceeded``."""
    body = cbor2.dumps(list(message))
    if len(body) > MAX_FRAME_BYTES:
        raise LimitExceeded(FRAME_EXCEEDED)
    return LENGTH.pack(len(body)) + body
