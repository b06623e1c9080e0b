"""Fragments, which let both ends of a slow connection see that a large transfer is making progress.

ZeroMQ's heartbeats wait behind the data that was sent before them, and only a complete frame cancels their timeout. A
sender therefore splits a large message into fragments, and the receiver reports that they arrive.

Source: PROTOCOL.md and PEER_PROTOCOL.md, "Slow links".
"""

from collections.abc import Iterator
from struct import Struct

FRAGMENT_BYTES = 16 << 10
"""The size of a fragment, and the most bytes that a sender sends in whole messages between two fragments."""
REPORT_SECONDS = 0.1
"""The shortest interval between two of a receiver's reports."""
CLIENT_MARKER = b"fragment"
"""In the client protocol, the first frame of a request's fragment, of a fragmented reply and of a report."""

_POSITION = Struct("<II")


def split(message: bytes, prefix: bytes = b"", size: int = FRAGMENT_BYTES) -> Iterator[bytes]:
    """Yield the fragments of ``message``, each preceded by ``prefix``."""
    view, total = memoryview(message), len(message)
    for offset in range(0, total, size):
        yield prefix + _POSITION.pack(offset, total) + view[offset : offset + size]


class Reassembly:
    """The receiving end of one connection's fragments. A message is truncated soon after ``max_bytes``."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()
        self._next_offset = 0
        self._report_at = 0.0

    def add(self, fragment: bytes, start: int = 0) -> bytes | None:
        """Add the fragment that begins at ``start``, and return the message if it is complete now.

        A first fragment discards an unfinished message, which its sender has abandoned.

        Raises:
            ValueError: The fragment is malformed, or does not continue the message.
        """
        data = memoryview(fragment)[start + _POSITION.size :]
        if not data:
            raise ValueError("a fragment has no data")
        offset, total = _POSITION.unpack_from(fragment, start)
        end = offset + len(data)
        if offset not in (0, self._next_offset) or end > total:
            raise ValueError(f"a fragment with the bytes {offset} to {end} of {total} does not continue its message")
        if not offset:
            self._buffer.clear()
            if end == total:
                self._next_offset = 0
                return bytes(data)
        if offset <= self._max_bytes:
            self._buffer += data
        if end < total:
            self._next_offset = end
            return None
        message, self._next_offset = bytes(self._buffer), 0
        self._buffer.clear()
        return message

    def claim_report(self, now: float) -> bool:
        """Return whether a report may be sent to the sender now. If so, the next one must wait."""
        if now < self._report_at:
            return False
        self._report_at = now + REPORT_SECONDS
        return True
