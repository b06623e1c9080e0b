"""Peer frames: a fixed head, then what the kind says. Source: PEER_PROTOCOL.md.

Data frames go one way, from a node's DEALER to the peer's ROUTER, and answers come back on the peer's own DEALER.
Only the handshake is answered on the socket it arrived at.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from struct import Struct
from typing import NamedTuple, cast

from kvbus.core.types import Epoch
from kvbus.errors import PeerProtocolError
from kvbus.wire.cbor import CborError, decode_map, dumps

PEER_PROTOCOL_VERSION = 2
MAX_FRAME_BYTES = 32 << 20
MAX_FRAMES = 4096
MAX_HELLO_BYTES = 4096

HELLO = 1
WELCOME = 2
REFUSED = 3
FENCED = 4
LEFT = 5
FILLS = 1
"""A refusal of a process that is not the member it takes itself for, and is to serve nobody."""

_HEAD = Struct("<BBHIQQ")
HEAD_BYTES = _HEAD.size


class Head(NamedTuple):
    """A data frame's head: its kind, flags, the keyspace's space, the batch it belongs to, the sender's epoch."""

    kind: int
    flags: int
    space: int
    batch: int
    epoch: int


def pack_head(kind: int, *, space: int, batch: int, epoch: Epoch, flags: int = 0) -> bytes:
    """Encode a data frame's head."""
    return _HEAD.pack(kind, flags, 0, space, batch, epoch)


def unpack_head(frame: bytes) -> Head:
    """Decode a data frame's head.

    Raises:
        PeerProtocolError: the frame is shorter than a head, or its reserved bytes are not zero.
    """
    if len(frame) < HEAD_BYTES:
        raise PeerProtocolError(f"a frame of {len(frame)} bytes has no head")
    kind, flags, reserved, space, batch, epoch = _HEAD.unpack_from(frame)
    if reserved:
        raise PeerProtocolError("the reserved bytes of a frame's head must be zero")
    return Head(kind, flags, space, batch, epoch)


@dataclass(frozen=True, kw_only=True, slots=True)
class Hello:
    """The first message on every link: who speaks, for which cluster, and under which agreement.

    ``node_id`` was minted into the sender's data directory; ``incarnation`` grows at each of its starts; ``agreement``
    is a digest of what all members must agree on (members, partitions, replicas, keyspaces and their modes).
    """

    version: int
    cluster: str
    name: str
    node_id: str
    incarnation: int
    epoch: int
    agreement: str
    joined: bool = True
    """Whether a peer has ever accepted the sender with the data directory that it has."""
    copy_of: int = 0
    """The last incarnation in the directory of which the sender's is a copy; 0 if it is none."""
    to: str = ""
    """The member that it is meant for; empty if the sender does not say."""
    knows: str = ""
    """The id of that member's data directory as the sender has met it; empty if it has not."""
    former_ids: tuple[str, ...] = ()
    """The ids of data directories in the sender's cluster that have been replaced."""
    features: tuple[str, ...] = ()
    """The features that the sender supports."""

    def encode(self) -> bytes:
        """Encode as the kind byte and a CBOR map."""
        return bytes([HELLO]) + dumps({field: getattr(self, field) for field in self.__slots__})


def decode_hello(frame: bytes) -> Hello:
    """Decode a hello frame.

    Raises:
        PeerProtocolError: it is not one, or a field is missing or of the wrong type.
    """
    if not frame or frame[0] != HELLO:
        raise PeerProtocolError("the first frame of a link must be a hello")
    if len(frame) > MAX_HELLO_BYTES:
        raise PeerProtocolError(f"a hello may have {MAX_HELLO_BYTES} bytes, this one has {len(frame)}")
    try:
        fields = decode_map(frame[1:])
    except CborError as error:
        raise PeerProtocolError(f"hello is not a CBOR map: {error}") from error
    numbers: dict[str, int] = {}
    texts: dict[str, str] = {}
    for name in ("version", "incarnation", "epoch", "copy_of"):
        value = fields.get(name, 0 if name == "copy_of" else None)
        if type(value) is not int or value < 0:
            raise PeerProtocolError(f"hello: {name} must be an unsigned integer")
        numbers[name] = value
    for name in ("cluster", "name", "node_id", "agreement"):
        value = fields.get(name)
        if type(value) is not str:
            raise PeerProtocolError(f"hello: {name} must be text")
        texts[name] = value
    to, knows = fields.get("to", ""), fields.get("knows", "")
    if type(to) is not str or type(knows) is not str:
        raise PeerProtocolError("hello: to and knows must be text")
    joined = fields.get("joined", True)
    if type(joined) is not bool:
        raise PeerProtocolError("hello: joined must be true or false")
    former_ids = fields.get("former_ids", [])
    if type(former_ids) is not list or any(type(each) is not str for each in cast("list[object]", former_ids)):
        raise PeerProtocolError("hello: former_ids must be a list of text")
    return Hello(
        version=numbers["version"],
        cluster=texts["cluster"],
        name=texts["name"],
        node_id=texts["node_id"],
        incarnation=numbers["incarnation"],
        epoch=numbers["epoch"],
        agreement=texts["agreement"],
        joined=joined,
        copy_of=numbers["copy_of"],
        to=to,
        knows=knows,
        former_ids=tuple(cast("list[str]", former_ids)),
        features=_features(fields),
    )


def _features(fields: Mapping[str, object]) -> tuple[str, ...]:
    # Of the releases that send no features, those that send ``knows`` support incr.
    found = fields.get("features", ["incr"] if "knows" in fields else [])
    if type(found) is not list or any(type(name) is not str for name in cast("list[object]", found)):
        raise PeerProtocolError("hello: features must be an array of text")
    return tuple(cast("list[str]", found))


def encode_welcome(own: Hello, *, fills: bool = False) -> bytes:
    """Encode the answer to an accepted hello: the answering node's ``own``, so that it is judged as well.

    ``fills``: the data directory of the one that is welcomed replaces another one.
    """
    return bytes([WELCOME, FILLS if fills else 0]) + own.encode()


def decode_welcome(frame: bytes) -> tuple[bool, Hello | None]:
    """Return whether the receiver's data directory replaces another one, and who welcomes it (earlier versions: None).

    Raises:
        PeerProtocolError: what follows is no hello.
    """
    return frame[1:2] == bytes([FILLS]), decode_hello(frame[2:]) if len(frame) > 2 else None


def encode_refusal(reason: str, fences: bool = False, has_left: bool = False) -> bytes:
    """Encode the answer to a hello that is not accepted; ``reason`` names the fix."""
    return bytes([LEFT if has_left else FENCED if fences else REFUSED]) + reason.encode()
