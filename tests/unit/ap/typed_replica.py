"""A model replica of one typed key."""

from itertools import count

from kvbus.core.typed.writes import Edit
from kvbus_modes.ap.versions.siblings import EpochLease
from kvbus_modes.ap.versions.typed import fold
from kvbus_modes.ap.versions.typed_writes import WriteContext, apply_writes

NOW = 1000
TICKS = count(NOW << 16)


def add(*members):
    return Edit(False, dict.fromkeys(members, b""))


class Replica:
    def __init__(self, server):
        self.lease, self.record = EpochLease(server, 1, 1000), None

    def write(self, *writes, now=NOW, expiry_ms=None):
        context = WriteContext(self.lease, next(TICKS), now, expiry_ms)
        record, results = apply_writes(self.record, writes, context)
        self.record = record or self.record
        return results

    def read(self, now=NOW):
        return fold(self.record, now).typed_value()
