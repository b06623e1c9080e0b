"""The CP mode's peer frames. Source: PEER_PROTOCOL.md, "CP frames"."""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple, TypeAlias, cast

from kvbus.errors import ClientError, PeerProtocolError, error_from_map
from kvbus.wire.cbor import CborError, decode_map, dumps
from kvbus.wire.client_replies import error_map

FRAME_KINDS = range(0x20, 0x30)

RAFT = 0x20
HEARTBEATS = 0x21
HEARTBEAT_ANSWERS = 0x22
FORWARD = 0x23
FORWARD_ANSWER = 0x24
SNAPSHOT = 0x25
SNAPSHOT_ANSWER = 0x26
REPLICA_TRANSFER = 0x27
REPLICA_TRANSFER_ANSWER = 0x28
INCREMENT = 0x29
READ_INDEX = 0x2A
READ_INDEX_ANSWER = 0x2B
SET_EXPIRY = 0x2C
TRANSACTION = 0x2D
REBUILD_REQUEST = 0x2E
REBUILD_GRANT = 0x2F

LOAD = "load"
"""The kind of the writes that fill the target of a switch of modes."""
FORWARD_KINDS = {
    "incr": INCREMENT,
    "update": INCREMENT,
    "touch": SET_EXPIRY,
    "keep_ttl": SET_EXPIRY,
    "txn": TRANSACTION,
}
"""The operations that have their own frame kind, because older releases would misread them in a FORWARD."""

SUPPORTS_READ_INDEX = 1
"""A flag of RAFT, HEARTBEATS and HEARTBEAT_ANSWERS: the sender supports READ_INDEX. Older releases ignore the flag."""
DISK_FULL = 2
"""A flag of the same frames: the sender has no room for new data. Older releases ignore the flag."""
REACHES_ALL, REACHES_SOME = 4, 8
"""Flags of HEARTBEAT_ANSWERS: the sender has links to all members, or only to some. Older releases set neither."""
SHORT = 1
"""A flag for short responses, which carry one revision for all operations.

On a FORWARD, the flag means that the sender accepts a short response. On a FORWARD_ANSWER, the flag means that the
response is short.
"""
_SHORT_RESPONSE = Struct("<QQ")
_FORWARD_TYPES = [str, int, int, list, list, list, int, bool, int]
_BYTES, _OPTIONAL_BYTES = {bytes}, {bytes, type(None)}

BATCH_COUNTER_BITS = 38
"""The low bits of a batch id, which count a node's requests. The higher bits hold the node's incarnation."""

MAX_SCAN_PARTITIONS = 64
"""The maximum number of partitions that a scan reads in one step. The node serves no other requests meanwhile."""

WITH_TTL = b"life"
"""A ``get`` puts this marker in its ``values`` to request the remaining TTLs."""

Success: TypeAlias = tuple[int, list[bytes]]
"""The result of an operation: a revision and a list of values.

In the result of a scan, the number is not a revision. It counts the partitions that the scan has read to their end.
"""

OperationResult: TypeAlias = Success | ClientError


class GroupRequest(NamedTuple):
    """Operations of one kind on one Raft group, in the form in which they are sent to its leader.

    ``kind`` is ``get``, ``put``, ``keep_ttl``, ``touch``, ``incr``, ``update``, ``txn`` or ``scan``. A put whose value
    is None is a delete. ``keep_ttl`` is a put of one key that keeps the key's expiry time. A touch has no values.

    Increments all have the same key. ``values`` holds their amounts as text, and ``expected`` holds their idempotency
    ids. In a typed keyspace, increments and edits have the kind ``update``, and ``values`` holds the encoded writes.

    A ``load`` is a put whose ``expected`` holds the expiry time of each key (u64), or None if the key has no TTL.

    A transaction has the rows that :mod:`kvbus_modes.cp.requests.transactions` describes.

    A scan has one key, at which it starts. ``values`` holds the prefix, and ``expected`` holds the key limit as text.
    A scan reuses ``ttl_ms`` for the number of further partitions that it may read after the first. Older releases read
    only the first partition.
    """

    kind: str
    space: int
    group: int
    keys: Sequence[bytes]
    values: Sequence[bytes | None]
    expected: Sequence[bytes | None]
    deadline_ms: int
    may_relay: bool = False
    """Whether a receiver that is not the leader may forward the request to the leader."""
    ttl_ms: int = 0
    """The TTL of the written values, or 0 if they never expire."""

    @property
    def scan_partitions(self) -> int:
        """The number of consecutive partitions that a scan may read, including the first."""
        return 1 + self.ttl_ms

    def with_scan_partitions(self, count: int) -> GroupRequest:
        """Return a copy of a scan that may read ``count`` consecutive partitions."""
        return self._replace(ttl_ms=count - 1)

    def encode(self, deadline_ms: int, may_relay: bool) -> bytes:
        """Return the payload of a FORWARD with ``deadline_ms`` as the remaining time."""
        return dumps({"_": [*self[:6], deadline_ms, may_relay, self.ttl_ms]})


class NotLeader(NamedTuple):
    """The response of a node that does not lead the group.

    Attributes:
        leader: The leader's numeric node id, or None if the leader is unknown.
        is_leaderless: True if the node has had no leader for so long that the operations should not wait for one.
    """

    leader: int | None
    is_leaderless: bool


def read_forward(payload: bytes) -> GroupRequest:
    """Decode a FORWARD's payload.

    Raises:
        PeerProtocolError: The payload is malformed.
    """
    items = _decode_list(payload)
    if [*map(type, items)] != _FORWARD_TYPES:
        raise PeerProtocolError("a FORWARD must have a kind, numbers, three columns and a flag")
    request = GroupRequest._make(items)
    is_valid = {*map(type, request.keys)} == _BYTES and {
        *map(type, [*request.values, *request.expected])
    } <= _OPTIONAL_BYTES
    if not is_valid or not len(request.keys) == len(request.values) == len(request.expected):
        raise PeerProtocolError("a FORWARD must have three columns of equal length")
    return request


def pack_forward_response(results: Sequence[OperationResult] | NotLeader, term: int, flags: int) -> tuple[int, bytes]:
    """Return the flags and payload of the response to a FORWARD with ``flags``. ``term`` is the leader's term."""
    if isinstance(results, NotLeader):
        return 0, dumps({"_": [*results]})
    first = results[0]
    if flags & SHORT and isinstance(first, tuple) and not first[1] and results.count(first) == len(results):
        return SHORT, _SHORT_RESPONSE.pack(first[0], term)
    encoded = [error_map(each) if isinstance(each, ClientError) else [*each] for each in results]
    return 0, dumps({"_": [encoded, term]})


def read_forward_response(payload: bytes, count: int, flags: int) -> tuple[list[OperationResult], int] | NotLeader:
    """Decode the response to a FORWARD of ``count`` operations into one result each and the leader's term.

    Raises:
        PeerProtocolError: The payload is malformed.
    """
    if flags & SHORT and len(payload) == _SHORT_RESPONSE.size:
        revision, term = _SHORT_RESPONSE.unpack(payload)
        single: list[OperationResult] = [(revision, [])]
        return single * count, term
    items = _decode_list(payload)
    if len(items) == 2:
        first, second = items
        if type(second) is bool and (first is None or type(first) is int):
            return NotLeader(first, second)
        if type(second) is int and type(first) is list and len(cast("list[object]", first)) == count:
            return [_read_result(item) for item in cast("list[object]", first)], second
    raise PeerProtocolError(f"a FORWARD_ANSWER does not answer {count} operations")


def _read_result(item: object) -> OperationResult:
    if type(item) is dict:
        return error_from_map(cast("dict[str, object]", item))
    fields = cast("list[object]", item) if type(item) is list else []
    if [*map(type, fields)] == [int, list]:
        revision, values = cast("tuple[int, list[bytes]]", fields)
        if {*map(type, values)} <= {bytes}:
            return revision, values
    raise PeerProtocolError("a FORWARD_ANSWER must have a revision and values, or an error, for each operation")


def _decode_list(payload: bytes) -> list[object]:
    """Decode a payload that holds a list. The list is wrapped in a map, because the codec accepts only maps."""
    try:
        items = decode_map(payload).get("_")
    except CborError as error:
        raise PeerProtocolError(f"invalid payload of a forwarded request: {error}") from error
    if type(items) is not list:
        raise PeerProtocolError("the payload of a forwarded request must be a list")
    return cast("list[object]", items)
