"""The binary encoding of Raft messages. Source: PEER_PROTOCOL.md, "CP frames".

Every group sends heartbeats, so all heartbeats to one peer share a frame. The same applies to heartbeat responses.
"""

from collections.abc import Callable, Iterable, Mapping
from struct import Struct, pack, unpack_from
from struct import error as struct_error

from kvbus.consensus.messages import (
    AppendEntries,
    AppendResponse,
    CommittedEntry,
    Heartbeat,
    HeartbeatResponse,
    Message,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from kvbus.core.columns import ColumnError, pack_full_column, unpack_full_column
from kvbus.errors import PeerProtocolError

_APPEND = 1
_FIXED_SIZE: Mapping[int, tuple[type[Message], Struct]] = {
    2: (AppendResponse, Struct("<QQ?QQQ")),
    3: (RequestVote, Struct("<QQQ??")),
    4: (VoteResponse, Struct("<Q??Q")),
    5: (TimeoutNow, Struct("<Q")),
    6: (CommittedEntry, Struct("<QQQ")),
}
_ENCODINGS: Mapping[type, tuple[bytes, Struct]] = {
    kind: (type_code.to_bytes(), layout) for type_code, (kind, layout) in _FIXED_SIZE.items()
}
_APPEND_HEAD = Struct("<BQQQQI")
_APPEND_ONE = Struct("<BQQQQIQII")
"""The header of an append with a single entry, up to the bytes of that entry."""
_HEARTBEAT = Struct("<IQQQQQ")
_HEARTBEAT_RESPONSE = Struct("<IQQQ")
_new_message: Callable[[type[Message], tuple[object, ...]], Message] = vars(tuple)["__new__"]
"""Creates a message without running the named tuple's constructor, which is written in Python."""


def pack_message(message: Message) -> bytes:
    """Encode any message except a heartbeat or a heartbeat response."""
    if isinstance(message, AppendEntries):
        term, previous_index, previous_term, terms, entries, commit = message
        count = len(terms)
        if count == 1:
            (entry,) = entries
            return (
                _APPEND_ONE.pack(_APPEND, term, previous_index, previous_term, commit, 1, terms[0], 1, len(entry))
                + entry
            )
        head = _APPEND_HEAD.pack(_APPEND, term, previous_index, previous_term, commit, count)
        return pack_full_column(entries, head + pack(f"<{count}Q", *terms))
    type_code, layout = _ENCODINGS[type(message)]
    return type_code + layout.pack(*message)


def unpack_message(data: bytes) -> Message:
    """Decode the output of :func:`pack_message`.

    Raises:
        PeerProtocolError: The data is not a valid Raft message.
    """
    try:
        if data[0] != _APPEND:
            kind, layout = _FIXED_SIZE[data[0]]
            return _new_message(kind, layout.unpack(data[1:]))
        if len(data) >= _APPEND_ONE.size:
            _, term, previous_index, previous_term, commit, count, entry_term, items, size = _APPEND_ONE.unpack_from(
                data
            )
            if count == items == 1 and len(entry := data[_APPEND_ONE.size :]) == size:
                return _new_message(
                    AppendEntries, (term, previous_index, previous_term, (entry_term,), (entry,), commit)
                )
        _, term, previous_index, previous_term, commit, count = _APPEND_HEAD.unpack_from(data)
        offset = _APPEND_HEAD.size
        terms = unpack_from(f"<{count}Q", data, offset)
        entries, end = unpack_full_column(data, offset + 8 * count)
        if len(entries) != count or end != len(data):
            raise PeerProtocolError("an append must have one term per entry and no trailing bytes")
        return AppendEntries(term, previous_index, previous_term, terms, tuple(entries), commit)
    except (struct_error, ColumnError, LookupError) as error:
        raise PeerProtocolError(f"not a Raft message: {error}") from error


def pack_heartbeats(heartbeats: Iterable[tuple[int, Heartbeat]]) -> bytes:
    """Encode heartbeats, each with its group."""
    return b"".join([_HEARTBEAT.pack(group_id, *heartbeat) for group_id, heartbeat in heartbeats])


def unpack_heartbeats(data: bytes) -> list[tuple[int, Heartbeat]]:
    """Decode heartbeats.

    Raises:
        PeerProtocolError: The length is not a multiple of the size of a heartbeat.
    """
    if len(data) % _HEARTBEAT.size:
        raise PeerProtocolError(f"invalid length of heartbeats: {len(data)} bytes")
    return [(group_id, Heartbeat(*rest)) for group_id, *rest in _HEARTBEAT.iter_unpack(data)]


def pack_heartbeat_responses(responses: Iterable[tuple[int, HeartbeatResponse]]) -> bytes:
    """Encode heartbeat responses, each with its group."""
    return b"".join([_HEARTBEAT_RESPONSE.pack(group_id, *response) for group_id, response in responses])


def unpack_heartbeat_responses(data: bytes) -> list[tuple[int, HeartbeatResponse]]:
    """Decode heartbeat responses.

    Raises:
        PeerProtocolError: The length is not a multiple of the size of a response.
    """
    if len(data) % _HEARTBEAT_RESPONSE.size:
        raise PeerProtocolError(f"invalid length of heartbeat responses: {len(data)} bytes")
    return [(group_id, HeartbeatResponse(*rest)) for group_id, *rest in _HEARTBEAT_RESPONSE.iter_unpack(data)]
