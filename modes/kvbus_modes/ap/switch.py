"""The AP mode's part in switching a keyspace to another mode, or from another mode."""

from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from math import inf

from kvbus.core.backup.page import Page
from kvbus.core.keyspace import ENGINE_HEAD_BYTES, Keyspace
from kvbus.core.request import Call, Options, RequestColumns
from kvbus.core.tick import Effects, Tick
from kvbus.errors import NoQuorum
from kvbus.ports.switch import Row
from kvbus_modes.ap.coordinator.dispatch import Coordinator
from kvbus_modes.ap.export import ApExporter
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.incoming import check_all
from kvbus_modes.ap.versions.record import ONE_SIBLING, TOMBSTONE, latest, spans, timestamp_and_expiry
from kvbus_modes.ap.versions.siblings import merge


class ApSwitcher:
    """See :class:`kvbus.ports.switch.Switcher`."""

    def __init__(self, replica: Replica, coordinator: Coordinator, exporter: ApExporter) -> None:
        self._replica, self._coordinator, self._exporter = replica, coordinator, exporter

    def check_replicas(self, partitions: Sequence[int]) -> None:
        """Reject a node that is being rebuilt."""
        if self._replica.is_rebuilding:
            raise NoQuorum("the node's replicas are being rebuilt; wait until it is ready")

    def barrier(
        self, source: Keyspace, partitions: Sequence[int], deadline_ms: int, now: float, out: Effects
    ) -> Callable[[], bool]:
        """Wait for nothing, because a replica stores a write before it acknowledges the write."""
        return lambda: True

    def resolve(
        self, source: Keyspace, records: Mapping[bytes, Sequence[bytes]], wall_ms: int, *, keeps_newest: bool
    ) -> Page:
        """Return the values that a read of all members would return, and possibly some that have expired."""
        check_all([record for each in records.values() for record in each])
        page, single = Page(), list[tuple[bytes, bytes]]()
        for key, each in records.items():
            record = reduce(merge, each)
            if record.startswith(ONE_SIBLING) or source.conflicts == "newest":
                single.append((key, record))
                continue
            if self._replica.confirmed_ms(wall_ms) < wall_ms:
                raise NoQuorum("no majority agrees on the time, which decides between siblings; correct the clocks")
            if source.typed:
                single.append((key, record))
            else:
                _add_siblings(page, key[ENGINE_HEAD_BYTES:], record, wall_ms, keeps_newest=keeps_newest)
        self._exporter.add_rows(page, source, single, wall_ms)
        return page

    def load(
        self, target: Keyspace, rows: Sequence[Row], call: Call, deadline_ms: int, tick: Tick, out: Effects
    ) -> None:
        """Write the rows to all replicas, so that a later row of the same key replaces them and leaves no sibling."""
        batches: dict[int, RequestColumns] = {}
        for slot, (key, value, expiry_ms) in enumerate(rows):
            if (columns := batches.get(expiry_ms)) is None:
                options = Options(cl="all", deadline_ms=deadline_ms, expires_at_ms=expiry_ms or None)
                columns = batches[expiry_ms] = RequestColumns("put", target.name, options)
            columns.calls.append(call)
            columns.slots.append(slot)
            columns.keys.append(key)
            columns.values.append(value)
            columns.contexts.append(None)
        for columns in batches.values():
            self._coordinator.start(columns, tick.now, tick.wall_ms, out)


def _add_siblings(page: Page, key: bytes, record: bytes, wall_ms: int, *, keeps_newest: bool) -> None:
    """Add the live values of a record. Equal values count as one value, which has the longest of their TTLs."""
    expiries = {span: timestamp_and_expiry(record, span.begin)[1] for span in spans(record) if span.flags != TOMBSTONE}
    live = [span for span, expiry_ms in expiries.items() if expiry_ms > wall_ms]
    values: dict[bytes, float] = {}
    for span in live:
        value = record[span.value_begin : span.end]
        values[value] = max(expiries[span], values.get(value, 0))
    if keeps_newest and live:
        newest = latest(record, live)
        value = record[newest.value_begin : newest.end]
        values = {value: values[value]}
    for value, expiry_ms in values.items():
        page.add(key, value, 0 if expiry_ms == inf else int(expiry_ms))
