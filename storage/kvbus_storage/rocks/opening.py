"""Opening of the RocksDB engine in a subdirectory of the node's data directory."""

import logging
from collections.abc import Callable
from pathlib import Path
from time import monotonic

from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.errors import ConfigError, CorruptionError
from kvbus.ports.disk import Disk, FolderDisk
from kvbus.ports.engine import EngineSettings, OpenEngine
from kvbus.ports.worker import Worker
from kvbus_storage.disk_space import fit_to_disk
from kvbus_storage.engine_marker import ROCKS_FOLDER, reject_commit_log
from kvbus_storage.options import EngineOptions
from kvbus_storage.rocks.database import open_database
from kvbus_storage.rocks.engine import RocksEngine, file_sizes

logger = logging.getLogger(__name__)


def open_rocks(
    disk: Disk,
    options: EngineOptions,
    *,
    clock: Callable[[], float] = monotonic,
    on_sync: Callable[[float], None] | None = None,
) -> RocksEngine:
    """Open or create the database in the ``rocks`` directory on ``disk``, and return its engine.

    ``clock`` returns monotonic time in seconds. ``on_sync`` receives the duration of each log fsync in seconds.

    Raises:
        ConfigError: ``disk`` is not a real file system directory, or it belongs to another engine.
        CorruptionError: The database is corrupt.
        OSError: The disk failed.
    """
    if not isinstance(disk, FolderDisk):
        raise ConfigError(
            'the engine "rocks" needs a real file system directory; set [storage] engine = "lsm" or "memory"'
        )
    reject_commit_log(disk)
    try:
        fitted = fit_to_disk(options, disk, sum(size for _, size in file_sizes(disk)))
        database = open_database(Path(disk.root) / ROCKS_FOLDER, fitted)
        # RocksDB fsyncs its own directory, but not the parent that contains the entry for that directory.
        disk.sync_folder()
        engine = RocksEngine(database, disk, options, clock=clock, on_sync=on_sync)
    except CorruptionError as error:
        raise CorruptionError(f"{error.message}. {RECOVERY_ADVICE}", error.path, error.offset) from error
    logger.info("opened at LSN %d with about %d keys", engine.applied_lsn, database.data_property("estimate-num-keys"))
    return engine


def _open(
    disk: Disk,
    settings: EngineSettings,
    *,
    worker: Worker,
    clock: Callable[[], float],
    on_sync: Callable[[float], None] | None = None,
) -> RocksEngine:
    return open_rocks(disk, EngineOptions.of(settings), clock=clock, on_sync=on_sync)


ROCKS: OpenEngine = _open
