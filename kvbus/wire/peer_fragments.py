"""Fragments on a peer link, whose timestamps measure congestion. Source: PEER_PROTOCOL.md, "Slow links"."""

from collections.abc import Iterator, Sequence
from math import inf
from struct import Struct
from struct import error as struct_error

from kvbus.core.columns import ColumnError, pack_full_column, unpack_full_column
from kvbus.errors import PeerProtocolError
from kvbus.wire.fragments import FRAGMENT_BYTES, Reassembly, split
from kvbus.wire.peer_frames import MAX_FRAME_BYTES, MAX_FRAMES

FRAGMENT, CONGESTION = b"\x38", b"\x39"
"""The first bytes of the two frames."""

_FRAGMENT_HEAD = Struct("<cQ")
_MIN_DELAY_SECONDS = 0.1
_MAX_CLOCK_DRIFT = 0.001
_IDLE_SECONDS = 1.0
_LARGE_FRAGMENT_BYTES, _FAST_BYTES, _FAST_SECONDS = 128 << 10, 4 << 20, 1.0


class FragmentSize:
    """Chooses the size of one connection's fragments.

    Each fragment costs both nodes system calls, but one that takes longer than a heartbeat's timeout ends the
    connection. Fragments are therefore large only if the last period has shown that the link is fast.
    """

    __slots__ = ("_sent_bytes", "_size", "_started_at")

    def __init__(self) -> None:
        self._size, self._sent_bytes, self._started_at = FRAGMENT_BYTES, 0.0, -inf

    def choose(self, sent_bytes: float, now: float) -> int:
        """Return the size of the next fragments. ``sent_bytes`` is the traffic since the last call."""
        if (seconds := now - self._started_at) >= _FAST_SECONDS:
            is_fast = self._sent_bytes >= _FAST_BYTES * seconds / _FAST_SECONDS
            self._size = _LARGE_FRAGMENT_BYTES if is_fast else FRAGMENT_BYTES
            self._sent_bytes, self._started_at = 0.0, now
        self._sent_bytes += sent_bytes
        return self._size

    def record_congestion(self) -> None:
        """Use small fragments until a whole period has passed without congestion."""
        self._size, self._sent_bytes = FRAGMENT_BYTES, -inf


def fragments_of(frames: Sequence[bytes], now: float, size: int = FRAGMENT_BYTES) -> Iterator[bytes]:
    head = _FRAGMENT_HEAD.pack(FRAGMENT, int(now * 1000))
    fits = len(frames) <= MAX_FRAMES and sum(map(len, frames)) <= MAX_FRAME_BYTES
    for message in [frames] if fits else [[frame] for frame in frames]:
        yield from split(pack_full_column(message), head, size)


def encode_congestion(delay_seconds: float) -> bytes:
    return CONGESTION + min(int(delay_seconds * 1000), 0xFFFFFFFF).to_bytes(4, "little")


def decode_congestion(frame: bytes) -> float | None:
    """Return the delay in seconds that a CONGESTION frame reports, or None if the frame is malformed."""
    return int.from_bytes(frame[1:], "little") / 1000 if len(frame) == len(encode_congestion(0)) else None


class IncomingFragments:
    """Reassembles the messages of one connection, and measures how long its fragments were queued.

    The two nodes' clocks are unrelated. The delay is therefore the difference between a fragment's apparent transit
    time and the shortest one so far, as in LEDBAT (RFC 6817).
    """

    def __init__(self) -> None:
        self._reassembly = Reassembly(MAX_FRAME_BYTES + 4 * (MAX_FRAMES + 1))
        self._min_transit_seconds = inf
        self._received_at = self._delay_seconds = 0.0

    def add(self, fragment: bytes, now: float) -> list[bytes]:
        """Add a FRAGMENT frame, and return the frames of the message that it completes, if any.

        Raises:
            PeerProtocolError: The fragment or its message is malformed.
        """
        try:
            transit_seconds = now - _FRAGMENT_HEAD.unpack_from(fragment)[1] / 1000
            message = self._reassembly.add(fragment, _FRAGMENT_HEAD.size)
            frames = [] if message is None else unpack_full_column(message)[0]
        except (struct_error, ValueError, ColumnError) as error:
            raise PeerProtocolError(f"invalid FRAGMENT: {error}") from error
        if len(frames) > MAX_FRAMES:
            raise PeerProtocolError(f"a fragmented message has {len(frames)} frames")
        if now - self._received_at >= _IDLE_SECONDS and self._delay_seconds < _MIN_DELAY_SECONDS:
            # Nothing was queued, and the sender's clock may have stopped meanwhile, as in a paused virtual machine.
            self._min_transit_seconds = inf
        drift_seconds = (now - self._received_at) * _MAX_CLOCK_DRIFT
        self._min_transit_seconds = min(transit_seconds, self._min_transit_seconds + drift_seconds)
        self._received_at, self._delay_seconds = now, transit_seconds - self._min_transit_seconds
        return frames

    def congestion_report(self) -> bytes | None:
        """Return a CONGESTION frame if the latest fragment was delayed and a report is due."""
        if self._delay_seconds >= _MIN_DELAY_SECONDS and self._reassembly.claim_report(self._received_at):
            return encode_congestion(self._delay_seconds)
        return None
