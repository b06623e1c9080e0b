"""An overloaded node keeps responding to other clients."""

from __future__ import annotations

from threading import Event, Thread
from time import monotonic, sleep

import pytest

from tests.live.local_cluster import LocalCluster
from tests.live.wire_socket import WireSocket

_KEYS = [b"overload%03d" % number for number in range(500)]
_SECONDS = 10.0


def _overwrite(address: str, stop: Event) -> None:
    with WireSocket(address) as client:
        while not stop.is_set():
            client.ask(op="mput", keys=_KEYS, values=[bytes(100)] * len(_KEYS))


@pytest.mark.slow
def test_nodes_stay_responsive_under_contended_overwrites(cluster: LocalCluster) -> None:
    stop = Event()
    writers = [Thread(target=_overwrite, args=(address, stop)) for address in cluster.addresses[:2] * 2]
    for writer in writers:
        writer.start()
    slowest = 0.0
    try:
        ends = monotonic() + _SECONDS
        while monotonic() < ends:
            for address in cluster.addresses:
                begun = monotonic()
                with WireSocket(address) as client:
                    assert client.ask(op="ping")["ok"]
                slowest = max(slowest, monotonic() - begun)
            sleep(0.1)
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    assert slowest < 3.0
