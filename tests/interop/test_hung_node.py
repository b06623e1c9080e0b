"""Replies that clients in other languages get while a replica hangs."""

import signal

import pytest

from tests.interop.foreign_client import LANGUAGES, OpenClient, error_of, request_line
from tests.live.local_cluster import LocalCluster


@pytest.mark.parametrize("language", LANGUAGES)
def test_write_that_times_out_does_not_block_other_requests(
    request: pytest.FixtureRequest, open_client: OpenClient, language: str, key: bytes
) -> None:
    client = open_client(language, "n1")
    cluster: LocalCluster = request.getfixturevalue("cluster")
    client.put(key, b"before")
    cluster.signal("n3", signal.SIGSTOP)
    try:
        put = request_line("put", key=key, value=b"v", ctx=b"", w=3, deadline_ms=300)
        write, ping = client.ask_all([put, "ping"])
    finally:
        cluster.signal("n3", signal.SIGCONT)
        cluster.wait_until_whole()
    assert client.arrivals == [1, 0], "the ping's reply came first"
    assert ping["ok"] is True
    error = error_of(write)
    assert error.pop("cause")
    assert error == {"code": "timeout", "definite": False, "acks": 2}
    assert client.get(key)[0] == [b"before", b"v"]
