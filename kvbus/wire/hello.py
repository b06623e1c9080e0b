"""The hello and the welcome, which open a link between peers. Source: PEER_PROTOCOL.md.

They are apart from the other peer frames, so that importing a mode does not load pydantic.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import BeforeValidator, FailFast, Field, StrictBool, StrictStr, TypeAdapter, ValidationError

from kvbus.core.types import Position
from kvbus.errors import PeerProtocolError
from kvbus.wire.cbor import CborError, decode_map, dumps
from kvbus.wire.peer_frames import FILLS, HELLO, MAX_HELLO_BYTES, WELCOME

_Unsigned = Annotated[int, Field(strict=True, ge=0, lt=1 << 64)]
_Texts = Annotated[tuple[StrictStr, ...], FailFast()]
_Position = Annotated[Position, BeforeValidator(TypeAdapter(tuple[_Unsigned, _Unsigned, _Unsigned]).validate_python)]


@dataclass(frozen=True, kw_only=True, slots=True)
class Hello:
    """The first message on every link, which identifies the sender and its cluster.

    ``node_id`` is the id of the sender's data directory. ``incarnation`` increases each time the sender starts.
    ``agreement`` is a digest of the settings that all members must share: the members, partitions, replicas, keyspaces
    and their modes.
    """

    version: _Unsigned
    cluster: StrictStr
    name: StrictStr
    node_id: StrictStr
    incarnation: _Unsigned
    epoch: _Unsigned
    agreement: StrictStr
    joined: StrictBool = True
    """Whether a peer has ever accepted the sender with its current data directory."""
    copy_of: _Unsigned = 0
    """If the sender's data directory is a copy, the last incarnation recorded in that copy. Otherwise 0."""
    rebuilt_in: _Unsigned = 0
    """The incarnation in which the sender last finished rebuilding its data directory, or 0 if it never has."""
    to: StrictStr = ""
    """The name of the intended receiver, or empty if the sender does not specify one."""
    knows: StrictStr = ""
    """The id of the receiver's data directory as the sender last saw it, or empty if they have never connected."""
    former_ids: _Texts = ()
    """The ids of data directories in the sender's cluster that have been replaced."""
    features: _Texts = ()
    """The features that the sender supports."""
    cluster_agreement: StrictStr = ""
    """The digest of the settings in ``agreement`` except the keyspaces, or empty if ``keyspaces`` is omitted."""
    keyspaces: Mapping[StrictStr, StrictStr] = field(default_factory=dict[str, str])
    """The layout of each keyspace in the sender's configuration file."""
    position: _Position | None = None
    """The sender's current start and synced LSN."""
    knows_position: _Position | None = None
    """The latest position at which the sender has seen the receiver."""
    knows_position_at_ms: _Unsigned = 0
    """The Unix time at which the sender has last seen the receiver's position advance, or 0."""
    knows_incarnation: _Unsigned = 0
    """The highest incarnation that the sender has accepted under the receiver's name, or 0."""
    lineage: StrictStr = ""
    """The sender's lineage (see :mod:`kvbus.core.lineage`)."""
    is_unchanged: StrictBool = False
    """Whether the sender has the first topology document, and neither proposes nor has accepted another one."""
    adopting_starts: Annotated[tuple[_Unsigned, ...], FailFast()] = ()
    """The ids of the starts in the sender's history, while its topology document has another lineage than itself."""

    def encode(self) -> bytes:
        """Encode as the kind byte and a CBOR map."""
        return bytes([HELLO]) + dumps({name: getattr(self, name) for name in self.__slots__})


_HELLO = TypeAdapter(Hello)


def decode_hello(frame: bytes) -> Hello:
    """Decode a hello frame.

    Raises:
        PeerProtocolError: The frame is not a hello, or a field is missing or has the wrong type.
    """
    if not frame or frame[0] != HELLO:
        raise PeerProtocolError("the first frame of a link must be a hello")
    if len(frame) > MAX_HELLO_BYTES:
        raise PeerProtocolError(f"a hello may have {MAX_HELLO_BYTES} bytes, this one has {len(frame)}")
    try:
        return _HELLO.validate_python(decode_map(frame[1:]))
    except CborError as error:
        raise PeerProtocolError(f"hello is not a CBOR map: {error}") from error
    except ValidationError as error:
        problem = error.errors(include_url=False)[0]
        raise PeerProtocolError(f"hello: {problem['loc'][0]}: {problem['msg']}") from None


def encode_welcome(hello: Hello, *, must_rebuild: bool = False) -> bytes:
    """Encode the response to an accepted hello.

    The response includes the responder's ``hello``, so that the receiver can check the responder too.
    ``must_rebuild`` notifies the receiver that its data directory replaces another one and must be rebuilt.
    """
    return bytes([WELCOME, FILLS if must_rebuild else 0]) + hello.encode()


def decode_welcome(frame: bytes) -> tuple[bool, Hello]:
    """Return whether the receiver's data directory replaces another one, and the responder's hello.

    Raises:
        PeerProtocolError: The embedded hello is malformed.
    """
    return frame[1:2] == bytes([FILLS]), decode_hello(frame[2:])
