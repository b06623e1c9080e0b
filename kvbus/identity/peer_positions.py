"""``peers.state``, which stores the latest LSN that each peer has reported. See :mod:`.rollback_detector`.

The reports change every second, so the node writes this file in the background. ``node.json`` has the start to which
each report belongs. The loss of this file only weakens the node's evidence. Source: FORMATS.md, "Node metadata files".
"""

from collections.abc import Mapping
from contextlib import suppress
from struct import Struct
from zlib import crc32

from kvbus.core.types import Position
from kvbus.ports.disk import Disk

SAVE_SECONDS = 1.0
"""The shortest interval between two writes of the file."""

_PATH = "peers.state"
_HEADER = (1).to_bytes(4, "little")
_REPORT = Struct("<QQ")
_CHECKSUM_BYTES = 4


class PeerPositionsFile:
    """Reads and replaces ``peers.state`` in one data directory."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._saved: Mapping[str, Position] = {}

    def load(self, positions: Mapping[str, Position]) -> dict[str, Position]:
        """Return ``positions`` with the later LSNs from the file. A missing or corrupt file adds nothing."""
        lsns: dict[int, int] = {}
        with suppress(OSError):
            data = self._disk.read(_PATH)
            body = data[:-_CHECKSUM_BYTES]
            if body.startswith(_HEADER) and data.endswith(_checksum(body)):
                lsns = dict(_REPORT.iter_unpack(body[len(_HEADER) :]))
        self._saved = {
            name: each._replace(lsn=max(each.lsn, lsns.get(each.start_id, 0))) for name, each in positions.items()
        }
        return dict(self._saved)

    def is_behind(self, positions: Mapping[str, Position]) -> bool:
        """Return whether ``positions`` have changed since they were last saved."""
        return positions != self._saved

    def save(self, positions: Mapping[str, Position]) -> None:
        """Replace the file durably. The caller may use another thread, and must not change ``positions`` afterwards."""
        body = _HEADER + b"".join(_REPORT.pack(each.start_id, each.lsn) for each in positions.values())
        # The next save tries again. The engine reports a disk that is full or failing.
        with suppress(OSError):
            self._disk.replace(_PATH, body + _checksum(body))
            self._saved = positions


def _checksum(body: bytes) -> bytes:
    return crc32(body).to_bytes(_CHECKSUM_BYTES, "little")
