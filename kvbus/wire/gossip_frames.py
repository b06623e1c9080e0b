"""The binary encoding of gossip digests. Source: PEER_PROTOCOL.md, "Gossip"."""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from struct import Struct
from typing import cast
from zlib import crc32

from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import PeerProtocolError

GOSSIP_VERSION = 1

Heartbeat = tuple[int, int]
"""A member's incarnation, which increases at every start, and a counter that increases in every gossip round."""
NO_HEARTBEAT: Heartbeat = (0, 0)

_HEAD = Struct("<BBHH8s")
_HEARTBEAT = Struct("<IQ")
_REPORT = Struct("<QQ")
_CHECKSUM = Struct("<I")


@dataclass(frozen=True, slots=True)
class Digest:
    """The gossip message that a node sends in one round.

    Attributes:
        heartbeats: The highest known heartbeat of each member, by short id.
        suspected: The members that the sender itself suspects.
        report: The id of the sender's start and its synced LSN, or None if the sender omits them.
    """

    sender: NodeIndex
    heartbeats: Sequence[Heartbeat]
    suspected: NodeMask
    report: tuple[int, int] | None = None


class DigestCodec:
    """Encodes and decodes the gossip messages (digests) of one cluster.

    The cluster is identified by its name and by ``agreement``, the hash of the settings that all members share.
    """

    def __init__(self, cluster: str, agreement: str) -> None:
        self._mark = sha256(f"{cluster} {agreement}".encode()).digest()[:8]

    def encode(self, digest: Digest) -> bytes:
        count = len(digest.heartbeats)
        body = b"".join(
            [
                _HEAD.pack(GOSSIP_VERSION, digest.report is not None, digest.sender, count, self._mark),
                *(_HEARTBEAT.pack(*heartbeat) for heartbeat in digest.heartbeats),
                digest.suspected.to_bytes((count + 7) // 8, "little"),
                b"" if digest.report is None else _REPORT.pack(*digest.report),
            ]
        )
        return body + _CHECKSUM.pack(crc32(body))

    def decode(self, frame: bytes) -> Digest:
        """Decode a digest.

        Raises:
            PeerProtocolError: The frame is corrupt, has another version or belongs to another cluster.
        """
        if len(frame) < _HEAD.size + _CHECKSUM.size:
            raise PeerProtocolError(f"a frame of {len(frame)} bytes is too short for a digest")
        version, has_report, sender, count, mark = _HEAD.unpack_from(frame)
        if version != GOSSIP_VERSION or has_report > 1:
            raise PeerProtocolError(f"a digest of version {version}; this node knows {GOSSIP_VERSION}")
        middle = _HEAD.size + count * _HEARTBEAT.size
        report_at = middle + (count + 7) // 8
        end = report_at + (_REPORT.size if has_report else 0)
        if len(frame) != end + _CHECKSUM.size:
            raise PeerProtocolError(f"a digest of {count} members cannot have {len(frame)} bytes")
        if crc32(frame[:end]) != _CHECKSUM.unpack_from(frame, end)[0]:
            raise PeerProtocolError("a digest is corrupt")
        if mark != self._mark:
            raise PeerProtocolError("a digest of another cluster, or of one with other members or keyspaces")
        heartbeats = cast("list[Heartbeat]", list(_HEARTBEAT.iter_unpack(frame[_HEAD.size : middle])))
        suspected = int.from_bytes(frame[middle:report_at], "little")
        if sender >= count or heartbeats[sender] == NO_HEARTBEAT or suspected >> count or suspected >> sender & 1:
            raise PeerProtocolError("a digest names an unknown member or reports its own sender as silent")
        report = cast("tuple[int, int]", _REPORT.unpack_from(frame, report_at)) if has_report else None
        return Digest(NodeIndex(sender), heartbeats, suspected, report)
