"""The frames that transfer a replica from a source node to a target node. Source: PEER_PROTOCOL.md."""

from array import array
from collections.abc import Sequence
from struct import Struct
from struct import error as struct_error
from typing import NamedTuple

from kvbus.core.columns import ColumnError, pack_full_column, unpack_full_column
from kvbus.errors import PeerProtocolError

FINAL, IS_LEADER, MORE, LOST_VOTES = 1, 2, 4, 8
"""Flags that describe the source's replica:

- FINAL: The replica has stopped permanently.
- IS_LEADER: The replica leads its group.
- MORE: The replica has more entries to send.
- LOST_VOTES: The replica may have lost its record of the votes that it cast, or it cannot supply the data.
"""
_REQUEST = Struct("<QQQQI")
_ENTRIES = Struct("<QQQQBI")


class TransferRequest(NamedTuple):
    """The target node's request for more data, which states how much the target already has.

    It holds the index and term of the target's last log entry, and the target's applied index. If a snapshot is in
    progress, ``snapshot_index`` is the snapshot's last index and ``parts`` counts the parts received.
    """

    last_index: int
    last_term: int
    applied_index: int
    snapshot_index: int
    parts: int

    def encode(self) -> bytes:
        """Encode the payload of a REPLICA_TRANSFER frame, with which the target requests data."""
        return _REQUEST.pack(*self)


class Entries(NamedTuple):
    """The entries after ``previous_index``, with the source's commit index, term and vote."""

    previous_index: int
    commit: int
    term: int
    vote: int
    flags: int
    terms: Sequence[int]
    entries: Sequence[bytes]

    def encode(self) -> bytes:
        """Encode the payload of a REPLICA_TRANSFER_ANSWER frame, with which the source responds."""
        head = _ENTRIES.pack(*self[:5], len(self.terms))
        return b"\0" + head + array("Q", self.terms).tobytes() + pack_full_column(list(self.entries))


def read_transfer_request(payload: bytes) -> TransferRequest:
    """Decode a REPLICA_TRANSFER.

    Raises:
        PeerProtocolError: The payload has the wrong length.
    """
    if len(payload) != _REQUEST.size:
        raise PeerProtocolError(f"invalid REPLICA_TRANSFER length: {len(payload)} bytes")
    return TransferRequest(*_REQUEST.unpack(payload))


def read_entries(payload: bytes) -> Entries:
    """Decode the entries of a REPLICA_TRANSFER_ANSWER, which follow its first byte.

    Raises:
        PeerProtocolError: The payload is malformed.
    """
    try:
        previous_index, commit, term, vote, flags, count = _ENTRIES.unpack_from(payload, 1)
        offset = 1 + _ENTRIES.size
        terms = array("Q")
        terms.frombytes(payload[offset : offset + 8 * count])
        entries, end = unpack_full_column(payload, offset + 8 * count)
    except (struct_error, ColumnError, ValueError) as error:
        raise PeerProtocolError(f"invalid entries in a REPLICA_TRANSFER_ANSWER: {error}") from error
    if not len(entries) == len(terms) == count or end != len(payload):
        raise PeerProtocolError("a REPLICA_TRANSFER_ANSWER must have one term per entry and no trailing bytes")
    return Entries(previous_index, commit, term, vote, flags, list(terms), entries)
