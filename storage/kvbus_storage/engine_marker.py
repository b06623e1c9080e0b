"""Checks that a data directory does not belong to another storage engine.

An engine cannot see another engine's data, so without these checks the node would appear to be empty.
"""

from kvbus.errors import ConfigError
from kvbus.ports.disk import Disk
from kvbus_storage.log.format import segment_number
from kvbus_storage.lsm.manifest_format import manifest_number

ROCKS_FOLDER = "rocks"
_ROCKS_ROOT = "CURRENT"


def reject_rocks_data(disk: Disk) -> None:
    """Raise ``ConfigError`` if the directory contains a RocksDB database."""
    if _ROCKS_ROOT in disk.list(ROCKS_FOLDER):
        raise ConfigError('the data directory has a RocksDB database: it needs [storage] engine = "rocks"')


def reject_lsm_data(disk: Disk) -> None:
    """Raise ``ConfigError`` if the directory contains the manifest of the LSM engine."""
    if any(manifest_number(name) is not None for name in disk.list()):
        raise ConfigError('the data directory has tables: they need [storage] engine = "lsm"')


def reject_commit_log(disk: Disk) -> None:
    """Raise ``ConfigError`` if the directory contains a commit log or the manifest of the LSM engine."""
    reject_lsm_data(disk)
    if any(segment_number(name) is not None for name in disk.list()):
        raise ConfigError('the data directory has a commit log: it needs [storage] engine = "lsm" or "memory"')
