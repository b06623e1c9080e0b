"""``shutdown.state``, which carries the state that modes derive from their records across one clean restart.

The file is only a cache. It is valid for the next incarnation of the same directory, and only if the engine's log ends
where it did at the shutdown. A copied directory skips incarnations, so it never uses the file. Source: FORMATS.md,
"Node metadata files".
"""

from collections.abc import Mapping
from errno import ENOSPC
from struct import pack
from zlib import crc32

from kvbus.core.columns import pack_full_column, unpack_full_column
from kvbus.identity.node_file import NodeIdentity
from kvbus.ports.disk import Disk
from kvbus.ports.engine import Engine
from kvbus.store.disk_reserve import reserve_of

_PATH = "shutdown.state"
_PARTIAL_PATH = f"{_PATH}.tmp"
_FORMAT = 1
_CHECKSUM_BYTES = 4


def save_states(disk: Disk, identity: NodeIdentity, engine: Engine, states: Mapping[str, bytes]) -> None:
    """Write the modes' ``states``, which describe the closed ``engine``.

    Raises:
        OSError: The file cannot be written, or would use the disk reserve.
    """
    if items := [item for mode, state in states.items() if state for item in (mode.encode(), state)]:
        body = _header(identity.node_id, identity.incarnation + 1, engine.applied_lsn) + pack_full_column(items)
        if (room_bytes := reserve_of(engine).room_bytes) is not None and len(body) > room_bytes:
            raise OSError(ENOSPC, "the disk has no room above its reserve")
        disk.replace(_PATH, body + _checksum(body))


def take_states(disk: Disk, identity: NodeIdentity, lsn: int) -> dict[str, bytes]:
    """Delete the file, and return the state of each mode. ``lsn`` is the end of the engine's recovered log.

    Raises:
        OSError: The file cannot be read or deleted.
        ValueError: The file is corrupt or not valid for this start.
    """
    if _PARTIAL_PATH in disk.list():
        disk.remove(_PARTIAL_PATH)
    if _PATH not in disk.list():
        return {}
    data = disk.read(_PATH)
    disk.remove(_PATH)
    body, header = data[:-_CHECKSUM_BYTES], _header(identity.node_id, identity.incarnation, lsn)
    if not data.endswith(_checksum(body)):
        raise ValueError(f"{_PATH} is corrupt")
    if not body.startswith(header):
        raise ValueError(f"the data directory was copied or changed after {_PATH} was written")
    items, _ = unpack_full_column(body, len(header))
    return dict(zip(map(bytes.decode, items[::2]), items[1::2], strict=True))


def _header(node_id: str, incarnation: int, lsn: int) -> bytes:
    return pack("<IQQ", _FORMAT, incarnation, lsn) + pack_full_column([node_id.encode()])


def _checksum(body: bytes) -> bytes:
    return crc32(body).to_bytes(_CHECKSUM_BYTES, "little")
