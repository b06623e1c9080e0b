"""The Python clients lose no write while a node stalls, whether or not the node has to pause them."""

import sys

import pytest

from tests.live.local_cluster import local_cluster, run_kvbus

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can pause a connection")


# A burst that is little larger than the request queue may escape a pause, so the client without a limit sends more.
@pytest.mark.parametrize(("has_limit", "count"), [(True, 1000), (False, 2500)])
def test_large_batch_survives_a_stall(has_limit, count, tmp_path, monkeypatch):
    if not has_limit:
        monkeypatch.setattr("kvbus.client.machine.unanswered_bytes.MAX_UNANSWERED_BYTES", 1 << 40)
    with local_cluster(tmp_path, nodes=1) as cluster, cluster.client("n1", deadline_ms=30_000) as client:
        changed = run_kvbus("keyspace", "set", "default", "--value-bytes", "100000", "--connect", cluster.addresses[0])
        assert changed.returncode == 0, changed.stderr
        client.put("first", "1")
        with cluster.connect("n1") as admin:
            assert admin.ask(op="admin.hang", ms=3000)["ok"]
        replies = client.put_many(dict.fromkeys(map(str, range(count)), bytes(100_000)))
        errors = [reply for reply in replies if isinstance(reply, Exception)]
        assert [error for error in errors if has_limit or not error.definite] == []
        assert (cluster.metric("n1", "kvbus_client_pauses_total") == 0) == has_limit
