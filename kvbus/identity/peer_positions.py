"""``peers.state``, which stores the latest LSN that each peer has reported, and when.

The reports change every second, so the node writes this file in the background. ``node.json`` has the start to which
each report belongs. The loss of this file only weakens the evidence of :mod:`.rollback_detector`.
Source: FORMATS.md, "Node metadata files".
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from struct import Struct
from zlib import crc32

from kvbus.core.types import Position
from kvbus.identity.node_file import NodeIdentity
from kvbus.ports.disk import Disk

SAVE_SECONDS = 1.0
"""The shortest interval between two writes of the file."""

_PATH = "peers.state"
_HEADER = (2).to_bytes(4, "little")
_REPORT = Struct("<QQQ")
_REPORTS = {(1).to_bytes(4, "little"): Struct("<QQ"), _HEADER: _REPORT}
"""The layout of a report in each format. The first has no time."""
_CHECKSUM_BYTES = 4


class PeerPositionsFile:
    """Reads and replaces ``peers.state`` in one data directory."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._saved: Mapping[str, Position] = {}

    def load(self, identity: NodeIdentity) -> NodeIdentity:
        """Return ``identity`` with the later reports from the file. A missing or corrupt file adds nothing."""
        reports: dict[int, list[int]] = {}
        with suppress(OSError):
            data = self._disk.read(_PATH)
            header, body = data[: len(_HEADER)], data[len(_HEADER) : -_CHECKSUM_BYTES]
            if header in _REPORTS and data.endswith(_checksum(header + body)):
                reports = {start_id: report for start_id, *report in _REPORTS[header].iter_unpack(body)}
        positions, seen_at_ms = dict(identity.peer_positions), dict(identity.peers_seen_at_ms)
        for name, position in identity.peer_positions.items():
            lsn, *times = reports.get(position.start_id, [0])
            if lsn > position.lsn:
                positions[name], seen_at_ms[name] = position._replace(lsn=lsn), max(times, default=0)
        self._saved = positions
        return replace(identity, peer_positions=positions, peers_seen_at_ms=seen_at_ms)

    def is_behind(self, positions: Mapping[str, Position]) -> bool:
        """Return whether ``positions`` have changed since they were last saved."""
        return positions != self._saved

    def save(self, positions: Mapping[str, Position], seen_at_ms: Mapping[str, int]) -> None:
        """Replace the file durably. The caller may use another thread, and must not change the arguments afterwards."""
        reports = (_REPORT.pack(each.start_id, each.lsn, seen_at_ms.get(name, 0)) for name, each in positions.items())
        body = _HEADER + b"".join(reports)
        # The next save tries again. The engine reports a disk that is full or failing.
        with suppress(OSError):
            self._disk.replace(_PATH, body + _checksum(body))
            self._saved = positions


def _checksum(body: bytes) -> bytes:
    return crc32(body).to_bytes(_CHECKSUM_BYTES, "little")
