"""An overloaded node keeps serving the writes and pings of other clients."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event
from time import monotonic, sleep

import pytest

from tests.live.wire_socket import WireSocket

_KEYS = [b"overload%03d" % number for number in range(500)]
_VALUE = bytes(100)
_SECONDS = 10.0


def overwrite(address, stop):
    """Write all keys again and again, and return the number of batches that succeeded completely."""
    completed = 0
    with WireSocket(address) as client:
        while not stop.is_set():
            reply = client.ask(op="mput", keys=_KEYS, values=[_VALUE] * len(_KEYS))
            completed += reply["ok"] and not reply.get("errors")
    return completed


@pytest.mark.slow
def test_nodes_stay_responsive_under_contended_overwrites(cluster):
    stop, slowest, written = Event(), 0.0, {}
    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(overwrite, address, stop) for address in cluster.addresses[:2] * 2]
        try:
            ends = monotonic() + _SECONDS
            while monotonic() < ends:
                for address in cluster.addresses:
                    begun, key = monotonic(), b"overload/other/%d" % len(written)
                    with WireSocket(address) as client:
                        assert client.code(op="ping") == "ok"
                        assert client.code(op="put", key=key, value=key) == "ok"
                    slowest, written[key] = max(slowest, monotonic() - begun), key
                sleep(0.1)
        finally:
            stop.set()
    assert slowest < 3.0
    assert all(writer.result() > 1 for writer in writers)
    with cluster.connect("n3") as client:
        for key, value in (dict.fromkeys(_KEYS, _VALUE) | written).items():
            assert set(client.ask(op="get", key=key)["values"]) == {value}
