"""Exports a keyspace's history for the archive. Source: ADMIN_PROTOCOL.md, "Archiving changes".

A feed reads any replica, so its silence proves nothing. An archive must know that it is complete up to a time, even in
a group without writes. Each leader therefore performs a linearizable read before it reads its history. It has then
applied every write that was acknowledged before the request arrived, and it has needed no log entry for that.
"""

from collections.abc import Callable, Sequence
from functools import partial

from kvbus.core.backup.changes import DELETE, PUT, TOUCH, ChangePage, ExportedChanges, OnExported, Position, Positions
from kvbus.core.keyspace import ENGINE_HEAD_BYTES, Keyspace
from kvbus.core.tick import Effects
from kvbus.errors import ClientError, CorruptionError, HistoryLost
from kvbus_modes.cp.frames import NotLeader, OperationResult
from kvbus_modes.cp.raft.entries import decode
from kvbus_modes.cp.raft.history import NEVER_MS, Histories, Record
from kvbus_modes.cp.requests.dispatch import Dispatcher
from kvbus_modes.cp.requests.group_request import Gets

_CONFIRMATION_MS = 1000
_REPLY_BYTES, _RECORD_COST_BYTES = 1 << 20, 512
"""A reply ends at this size. Each record counts with further bytes, which bounds the time for many small ones."""


class ChangeExport:
    """One request for the changes that follow ``after``. ``on_corrupt`` receives the id of a corrupt group."""

    def __init__(
        self,
        histories: Histories,
        keyspace: Keyspace,
        after: Positions,
        on_corrupt: Callable[[Sequence[int], float, Effects], object],
        done: OnExported,
    ) -> None:
        self._histories, self._keyspace, self._after = histories, keyspace, after
        self._on_corrupt, self._done = on_corrupt, done
        self._exported: list[ExportedChanges] = []
        self._lost: HistoryLost | None = None
        self._room_bytes, self._remaining = _REPLY_BYTES, 0

    def start(self, dispatcher: Dispatcher, group_ids: Sequence[int], now: float, out: Effects) -> None:
        """Confirm the leadership of the groups. Those that fail are left out."""
        self._remaining = len(group_ids)
        if not group_ids:
            self._done([], out)
        for group_id in group_ids:
            read = Gets(self._keyspace.space, group_id, _CONFIRMATION_MS, [self._keyspace.engine_head(group_id)])
            dispatcher.begin(read, partial(self._confirmed, group_id), now, out, from_peer=True, may_forward=False)

    def _confirmed(
        self, group_id: int, results: Sequence[OperationResult] | NotLeader, term: int, now: float, out: Effects
    ) -> None:
        if not (isinstance(results, NotLeader) or isinstance(results[0], ClientError)):
            try:
                self._export(group_id)
            except HistoryLost as error:
                self._lost = error
            except CorruptionError:
                self._on_corrupt([group_id], now, out)
        self._remaining -= 1
        if not self._remaining:
            self._done(self._lost or self._exported, out)

    def _export(self, group_id: int) -> None:
        position, page, has_more = self._after.get(group_id), ChangePage(), False
        if position is None:
            if (position := self._histories.recovery_position(self._keyspace, group_id)) is None:
                return
        else:
            newest: Record | None = None
            for record in self._histories.recovery_records(self._keyspace, group_id, position):
                if has_more := self._room_bytes <= 0:
                    break
                self._room_bytes -= len(record.entry) + _RECORD_COST_BYTES
                _add_record(page, newest := record)
            position = Position(position.started_ms, *newest.anchor) if newest else position
        self._exported.append(ExportedChanges(group_id, position, has_more, page.encode() if page.keys else b""))


def _add_record(page: ChangePage, record: Record) -> None:
    change = decode(record.entry)
    count = len(change.keys)
    expiries_ms = change.expiries or [change.expires_at_ms] * count
    page.keys += [key[ENGINE_HEAD_BYTES:] for key in change.keys]
    page.values += [value or b"" for value in change.values]
    page.indexes += [record.log_index] * count
    page.times_ms += [change.time_ms] * count
    if None in change.values:
        rows = zip(change.values, expiries_ms, strict=True)
        page.kinds += [PUT if value is not None else TOUCH if expiry_ms else DELETE for value, expiry_ms in rows]
        page.expiries_ms += [0 if expiry_ms == NEVER_MS else expiry_ms for expiry_ms in expiries_ms]
    else:
        page.kinds += [PUT] * count
        page.expiries_ms += expiries_ms
