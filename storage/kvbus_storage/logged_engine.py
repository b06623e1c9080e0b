"""The base class of all engines, which exposes their LSNs, read-only state and Raft logs."""

from kvbus.core.types import Lsn
from kvbus.store.disk_reserve import DiskReserve
from kvbus_storage.engine_state import EngineState
from kvbus_storage.raft_log import SegmentRaftLog


class LoggedEngine[Log: EngineState]:
    """An engine that writes through ``_log``."""

    __slots__ = ("_log", "_raft_log")

    _log: Log
    _raft_log: SegmentRaftLog

    @property
    def raft_log(self) -> SegmentRaftLog:
        return self._raft_log

    @property
    def reserve(self) -> DiskReserve:
        return self._log.reserve

    @property
    def compresses(self) -> bool:
        return self._log.options.compression != "none"

    @property
    def read_only(self) -> bool:
        return self._log.read_only

    @property
    def applied_lsn(self) -> Lsn:
        return self._log.applied_lsn

    @property
    def durable_lsn(self) -> Lsn:
        return self._log.durable_lsn

    @property
    def synced_lsn(self) -> Lsn:
        return self._log.synced_lsn

    @property
    def recovered_lsn(self) -> Lsn:
        return self._log.recovered_lsn
