"""A partition's stream keeps a bounded amount of data in flight."""

import pytest

from kvbus.core.metrics import Metrics
from kvbus.store.engine_ranges import SLICE_BYTES
from kvbus_modes.ap.frames import ack_payload
from kvbus_modes.ap.repair.partition_streaming import send_partition
from tests.sim.support.copies import version
from tests.unit.ap.memory_replica import HEADS, new_replica, write


def test_stream_of_large_values_waits_for_acknowledgements():
    replica, metrics = new_replica(), Metrics()
    write(replica, [HEADS[0] + b"%04d" % number for number in range(1000)], [version(bytes(8000))] * 1000)
    stream, bytes_in_flight = send_partition(replica, HEADS[0], metrics, 0), 0
    request = next(stream)
    while metrics.merkle_keys_repaired_total < 1000:
        bytes_in_flight += len(request.payload)
        assert bytes_in_flight <= 2 * SLICE_BYTES
        if request.waits:
            bytes_in_flight = 0
        request = stream.send(ack_payload([]))
    assert request.waits
    with pytest.raises(StopIteration):
        stream.send(ack_payload([]))
