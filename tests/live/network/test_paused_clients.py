"""Clients lose no write while a node stalls, whether or not the node has to pause them."""

import sys
from struct import pack

import pytest
from cbor2 import dumps, loads

from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.wire_socket import WireSocket

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can pause a connection")


@pytest.fixture(params=["open", "secured"])
def node(request, tmp_path, monkeypatch):
    """A cluster of one node that accepts values of 100 KB."""
    is_secured = request.param == "secured"
    with local_cluster(tmp_path, nodes=1, secure=is_secured) as cluster:
        if is_secured:
            monkeypatch.setenv("KVBUS_KEY", str(tmp_path / "keys" / "admin.key"))
        changed = run_kvbus("keyspace", "set", "default", "--value-bytes", "100000", "--connect", cluster.addresses[0])
        assert changed.returncode == 0, changed.stderr
        yield cluster


def stall(node):
    with node.connect("n1") as admin:
        assert admin.ask(op="admin.hang", ms=3000)["ok"]


# A burst that is little larger than the request queue may escape a pause, so the client without a limit sends more.
@pytest.mark.parametrize(("has_limit", "count"), [(True, 1000), (False, 2500)])
def test_large_batch_survives_a_stall(has_limit, count, node, monkeypatch):
    if not has_limit:
        monkeypatch.setattr("kvbus.client.machine.unanswered_bytes.MAX_UNANSWERED_BYTES", 1 << 40)
    with node.client("n1", deadline_ms=30_000) as client:
        client.put("first", "1")
        stall(node)
        replies = client.put_many(dict.fromkeys(map(str, range(count)), bytes(100_000)), raise_on_error=False)
        errors = [reply for reply in replies if isinstance(reply, Exception)]
        assert [error for error in errors if has_limit or not error.definite] == []
        assert (node.metric("n1", "kvbus_client_pauses_total") == 0) == has_limit


@pytest.mark.parametrize(("sends_fragment", "heartbeat_timeout_ms"), [(True, 1000), (False, 30_000)])
def test_paused_raw_client_gets_every_reply_if_it_follows_the_protocol(sends_fragment, heartbeat_timeout_ms, node):
    with WireSocket(node.addresses[0], heartbeat_timeout_ms=heartbeat_timeout_ms) as wire:
        if sends_fragment:
            body = dumps({"id": 0, "op": "ping"})
            wire.send_frames([b"fragment", pack("<II", 0, len(body)) + body])
        stall(node)
        unanswered = {wire.send(op="put", key=b"%d" % n, value=bytes(100_000), deadline_ms=30_000) for n in range(2500)}
        while unanswered:
            if body := b"".join(frame for frame in wire.receive_frames(30) if frame != b"fragment"):
                unanswered.discard(loads(body)["id"])
    assert node.metric("n1", "kvbus_client_pauses_total") > 0
